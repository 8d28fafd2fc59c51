"""Diagnose GPU samples: recovery actions, links, memory, clocks and unreadable values."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.gpu.gauges import HEAT, POWER_BRAKE, SLOWDOWN, Gpu
from gridctl.diagnose.gpu.readings import UNKNOWN
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.model.health.findings import worse
from gridctl.rules.classify import Meaning, by_rule
from gridctl.rules.diagnosis import build_diagnosis, rule
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy, RecoveryRow

_BAD = ("lost", "requires_reset", "unknown_error", "blank")
#: Flags of memory: their rule, and what they say.
_MEMORY_FLAGS = (
    ("remap_failed", "smi.remap_failed", "remap_failed is set"),
    ("unrepairable", "smi.unrepairable", "bad memory cannot be replaced"),
    ("remap_pending", "smi.remap_pending", "remap_pending is set"),
    ("retired_pending", "smi.remap_pending", "a page will be retired at the next reset"),
    ("repair_pending", "smi.repair_pending", "a channel or TPC will be replaced at the next reset"),
    ("ecc_ue_undated", "smi.uncorrected_undated", "a count of uncorrected errors without its heading"),
    ("ecc_deferred", "smi.deferred", "deferred errors"),
    ("inforom", "smi.inforom", "the infoROM's checksum is wrong"),
)
#: Counters that tell of the past, not of a fault.
_PAST = {
    "ecc_ue_lifetime": "uncorrected errors before the last reset",
    "remapped_rows": "rows that were remapped",
    "bad_pages": "pages that were retired",
    "brake_us": "time under the power brake",
    "heat_us": "time in a thermal slowdown",
}
_SUBJECTS = (
    ("ECC counters", ("ecc_", "sram_")),
    ("memory repair", ("remap", "retired_", "repair_", "unrepairable", "bad_pages")),
    ("recovery action", ("recovery_", "reset_", "drain_")),
    ("Xid", ("xid",)),
    ("slowdowns", ("throttle",)),
    ("temperature", ("temp_", "memory_temp", "hotspot_")),
    ("PCIe link", ("pcie_",)),
    ("fabric", ("fabric_",)),
    ("link errors", ("nvlink_", "xgmi_")),
    ("DCGM's health watches", ("health",)),
)
#: Cards that are often fitted with half their lanes, and chips that use PCIe only for control.
ANY_SLOT = re.compile(r"GeForce|Quadro|RTX|TITAN|\b(?:T4|L4|L40S?|A2|A10G?|A16)\b")
_NO_PCIE = re.compile(r"\bG[HB][0-9]{2,3}\b")


def findings(gpus: Sequence[Gpu], policy: DetectPolicy, advised: Collection[Gpu]) -> Iterator[Diagnosis]:
    """Yield all diagnoses. `advised`: GPUs whose recovery action was already merged into an incident."""
    gpus = sorted(gpus, key=lambda gpu: (gpu.host, gpu.index is None, gpu.index or 0))
    yield from _recovery([gpu for gpu in gpus if gpu not in advised], policy)
    yield from _memory(gpus)
    yield from _links(gpus)
    yield from _rates(gpus)
    yield from _clocks(gpus)
    yield from _values(gpus)


def all_clear(gpus: Sequence[Gpu]) -> Iterator[Diagnosis]:
    """Yield the diagnoses for samples without any finding: an all-clear only for what shows health."""
    checked = [gpu for gpu in gpus if gpu.checked]
    if checked:
        metrics = {metric for gpu in checked for metric in gpu.checked}
        subjects = [name for name, begins in _SUBJECTS if any(m.startswith(begins) for m in metrics)]
        seen = [f"{plural(len(checked), 'GPU')} checked: {', '.join(subjects)}"]
        for metric, text in _PAST.items():
            if past := [gpu.label for gpu in checked if gpu.flag(metric)]:
                seen.append(f"no fault now, but {text}: {', '.join(past[:8])}")
        if narrow := [gpu.label for gpu in checked if gpu.narrow]:
            seen.append(f"a PCIe link below the maximum, as is usual for the model: {', '.join(narrow[:8])}")
        yield rule("smi.healthy", seen, count=0)
    if unknown := sorted({why for gpu in gpus for why in gpu.unreadable.values()}):
        events = [gpu.event | {"unreadable": dict(gpu.unreadable)} for gpu in gpus if gpu.unreadable]
        seen = [f"unreadable values: {', '.join(unknown)}"]
        yield rule("smi.values", seen, count=len(events), events=events)


def _about(name: str, said: Mapping[Gpu, object], **more: Callable[[Gpu], object]) -> Iterator[Diagnosis]:
    """Yield one diagnosis with what is said about each GPU, if any. `more`: fields of their events."""
    if said:
        seen = [f"{gpu.label}: {text}" for gpu, text in said.items()]
        events = [gpu.event | {key: value_of(gpu) for key, value_of in more.items()} for gpu in said]
        yield rule(name, seen, pci=next(iter(said)).pci, count=len(said), events=events)


def _each(name: str, gpus: Iterable[Gpu], text: Callable[[Gpu], object]) -> Iterator[Diagnosis]:
    """Yield one diagnosis for the GPUs about which `text` has something to say."""
    return _about(name, {gpu: said for gpu in gpus if (said := text(gpu))})


def _recovery(gpus: list[Gpu], policy: DetectPolicy) -> Iterator[Diagnosis]:
    """Report the recovery action that the driver requests for each GPU."""
    requested = [(gpu, gpu.recovery) for gpu in gpus if gpu.recovery]
    if not requested:
        return
    meanings = [
        (gpu, _recovery_meaning(value or 0, policy.recovery.get(value or 0))) for gpu, value in requested
    ]
    seen = [f"{gpu.label}: {means.meaning}" for gpu, means in meanings]
    events = [gpu.event | {"action": means.action, "asks": means.meaning} for gpu, means in meanings]
    head = meanings[0][1]
    if len({means.action for _, means in meanings}) > 1:
        several = by_rule(hardware().rules["recovery.several"])
        preempts = any(means.preempt for _, means in meanings)
        head = msgspec.structs.replace(several, preempt=preempts, when="now" if preempts else "after_job")
    yield build_diagnosis(head, seen, pci=meanings[0][0].pci, count=len(meanings), events=events)


def _recovery_meaning(value: int, row: RecoveryRow | None) -> Meaning:
    base = by_rule(hardware().rules["recovery.several"])
    if row is None:
        unknown = f"the driver requests an unknown recovery action ({value})"
        return msgspec.structs.replace(
            base, action="manual_review", severity="warning", preempt=False, when="none", meaning=unknown
        )
    return msgspec.structs.replace(
        base,
        severity=row.severity,
        action=row.action,
        preempt=row.preempt == "yes",
        when=row.when,
        rule=f"recovery.{value}",
        meaning=f"the driver requests: {row.name}",
        source=row.source,
    )


def _memory(gpus: list[Gpu]) -> Iterator[Diagnosis]:
    for metric, name, text in _MEMORY_FLAGS:
        yield from _about(name, {gpu: text for gpu in gpus if gpu.flag(metric)})
    limit = hardware().limit("memory", "retired_pages")
    retired = {gpu: f"{_retired(gpu):g} retired pages" for gpu in gpus if _retired(gpu) >= limit}
    yield from _about("smi.retired_pages", retired, retired_pages=_retired)
    sram = (gpu for gpu in gpus if gpu.flag("sram_threshold") or gpu.number("ecc_sram_ue_total"))
    yield from _about("smi.sram", dict.fromkeys(sram, "SRAM errors"))
    counted = [gpu for gpu in gpus if _uncorrected(gpu) and not gpu.recovery]
    for name, known in (("smi.uncorrected", False), ("smi.uncorrected_known", True)):
        hit = (gpu for gpu in counted if (gpu.recovery is not None) == known)
        said = {gpu: f"{_uncorrected(gpu):g} uncorrected errors" for gpu in hit}
        yield from _about(name, said, uncorrected=_uncorrected)


def _retired(gpu: Gpu) -> float:
    parts = (gpu.number("retired_sbe"), gpu.number("retired_dbe"))
    return max(gpu.number("retired_pages") or 0.0, sum(part or 0.0 for part in parts))


def _uncorrected(gpu: Gpu) -> float:
    """Return the uncorrected errors since the last reset, without those of SRAM, which a total includes."""
    rest = (gpu.number("ecc_dbe_total") or 0.0) - (gpu.number("ecc_sram_ue_total") or 0.0)
    return max(rest, gpu.number("ecc_dram_ue_total") or 0.0)


def _links(gpus: list[Gpu]) -> Iterator[Diagnosis]:
    yield from _each("fabric.degraded", gpus, _fabric_problems)
    yield from _pcie(gpus)
    many = hardware().limit("pcie", "replays_many")
    replaying = (gpu for gpu in gpus if (gpu.number("pcie_replays") or 0) >= many)
    yield from _each("smi.pcie_replays", replaying, lambda gpu: f"{gpu.last['pcie_replays']} replays")


def _fabric_problems(gpu: Gpu) -> str:
    """Return the problems in a GPU's fabric health fields."""
    names = ("summary", "bandwidth", "route_unhealthy", "route_recovery", "access_timeout")
    bad = [name for name in (*names, "incorrect_configuration") if gpu.flag(f"fabric_{name}")]
    return ", ".join(f"{name.replace('_', ' ')}: {gpu.last[f'fabric_{name}']}" for name in bad)


def _pcie(gpus: list[Gpu]) -> Iterator[Diagnosis]:
    widest: dict[tuple[str, str], float] = {}
    for gpu in gpus:
        widest[gpu.host, gpu.product] = max(
            widest.get((gpu.host, gpu.product), 0), gpu.number("pcie_width") or 0
        )
    narrow = {
        gpu: gpu.narrow for gpu in gpus if gpu.narrow and not _built_so(gpu, widest[gpu.host, gpu.product])
    }
    said = {}
    for gpu, (gen, width) in narrow.items():
        most = f"(max {gpu.gen_max or 0:g} x{gpu.number('pcie_width_max') or 0:g})"
        said[gpu] = f"PCIe {gen or 0:g} x{width or 0:g} {most}"
    yield from _about("smi.pcie_downgrade", said, gen=lambda g: narrow[g][0], width=lambda g: narrow[g][1])


def _built_so(gpu: Gpu, widest: float) -> bool:
    """Return whether a narrow link is usual for the model, and none like it on the node has a wider one."""
    gen, width = gpu.narrow or (None, None)
    slow = gpu.loaded and (gen or 0) < (gpu.gen_max or 0)
    usual = ANY_SLOT.search(gpu.product) and not slow and width is not None and width >= max(widest, 4)
    return bool(usual or _NO_PCIE.search(gpu.product))


def _rates(gpus: list[Gpu]) -> Iterator[Diagnosis]:
    for level, name in (("critical", "smi.ecc_rate"), ("watch", "smi.ecc_rate_watch")):
        said = {g: f"{g.rate_per_s:.0f} corrected errors/s under load" for g in gpus if g.level == level}
        yield from _about(name, said, rate_per_s=lambda gpu: round(gpu.rate_per_s))
    many = hardware().limit("memory", "gpu_corrected_many")
    counted = (gpu for gpu in gpus if not gpu.timed and (gpu.number("ecc_sbe_total") or 0) >= many)
    yield from _each("smi.ecc_many", counted, lambda gpu: f"{gpu.last['ecc_sbe_total']} corrected errors")


def _clocks(gpus: list[Gpu]) -> Iterator[Diagnosis]:
    polls = hardware().limit("clocks", "polls")
    for reason, name in ((POWER_BRAKE, "smi.power_brake"), (HEAT, "smi.thermal"), (SLOWDOWN, "smi.slowdown")):
        once = [gpu for gpu in gpus if gpu.most_polls[reason]]
        always = Counter(gpu.host for gpu in once if not gpu.cleared & reason)
        signs = {gpu: _second_sign(gpu, reason, always[gpu.host]) for gpu in once}
        lasting = [gpu for gpu in once if gpu.most_polls[reason] >= polls or signs[gpu]]
        runs = {gpu: gpu.most_polls[reason] for gpu in lasting or once}
        said = {gpu: f"{plural(run, 'poll')} in a row{signs[gpu]}" for gpu, run in runs.items()}
        yield from _about(name if lasting else f"{name}_once", said, consecutive_polls=runs.get)
    yield from _each("smi.throttled", (gpu for gpu in gpus if gpu.flag("throttled")), lambda _: "throttled")
    yield from _each("smi.hot", (gpu for gpu in gpus if not gpu.polls[HEAT]), _heat)


def _second_sign(gpu: Gpu, reason: int, on_node: int) -> str:
    """Return what confirms a reason that every poll showed, though a paste has only one; else ""."""
    if gpu.cleared & reason:
        return f", at {_heat(gpu)}" if reason == HEAT and gpu.polls[HEAT] and _heat(gpu) else ""
    clock, most = gpu.number("clock_mhz"), gpu.number("clock_max_mhz")
    if gpu.loaded and clock and most and clock < hardware().limit("clocks", "slow_part") * most:
        return f", at {clock:g} of {most:g} MHz under load"
    if reason == HEAT and (heat := _heat(gpu, hardware().limit("heat", "near_c"))):
        return f", at {heat}"
    total_s = (gpu.number("brake_us" if reason == POWER_BRAKE else "heat_us") or 0) / 1e6
    if total_s >= hardware().limit("clocks", "total_s"):
        return f", for {total_s:.0f} s in all"
    return f", on {on_node} GPUs at once" if on_node > 1 else ""


def _heat(gpu: Gpu, near_c: float = 0.0) -> str:
    """Return a temperature that is within `near_c` of its limit, the GPU's own if it tells one; else ""."""
    margin_c = gpu.number("temp_margin_c")
    if margin_c is not None and margin_c < near_c:
        return f"{margin_c:g} C of thermal margin"
    for metric, place in (
        ("temp_c", ""),
        ("memory_temp_c", " in memory"),
        ("hotspot_temp_c", " at the hot spot"),
    ):
        own_c = gpu.number("temp_slowdown_c") if metric == "temp_c" else None
        temp_c = gpu.number(metric)
        if temp_c is not None and temp_c + near_c >= (own_c or hardware().limit("heat", metric)):
            return f"{temp_c:g} C{place}"
    return ""


def _values(gpus: list[Gpu]) -> Iterator[Diagnosis]:
    """Report the GPUs with unreadable values, grouped by the reason."""
    why_of = {gpu: _worst(gpu) for gpu in gpus}
    yield from _about("smi.lost", {gpu: "GPU is lost" for gpu in gpus if why_of[gpu] == "lost"})
    failing = [gpu for gpu in gpus if why_of[gpu] == "unknown_error"]
    yield from _each("smi.not_answering", failing, _not_answering)
    bad = {gpu: _names(gpu, "unknown_error") for gpu in failing if not _not_answering(gpu)}
    blank = {gpu: _names(gpu, "blank") for gpu in gpus if why_of[gpu] == "blank"}
    for name, said in (("smi.values_bad", bad), ("dcgm.blank", blank)):
        yield from _about(name, said, unreadable=lambda gpu: dict(gpu.unreadable))
    yield from _each("smi.values_unknown", gpus, _garbled)
    yield from _each("dcgm.unhealthy", gpus, _watches)
    answers = {why for why in why_of.values() if why in ("lost", "requires_reset", "unknown_error")}
    if len(answers) > 1:
        yield _values_mixed([gpu for gpu in gpus if why_of[gpu] in answers])


def _values_mixed(gpus: list[Gpu]) -> Diagnosis:
    actions = {
        "lost": hardware().rules["smi.lost"].action,
        "requires_reset": "evacuate_and_reset_gpu",
        "unknown_error": hardware().rules["smi.values_bad"].action,
    }
    events = [gpu.event | {"why": _worst(gpu), "action": actions.get(_worst(gpu) or "")} for gpu in gpus]
    meaning = by_rule(hardware().rules["smi.values_mixed"])
    meaning = msgspec.structs.replace(meaning, preempt=True, severity=worse(meaning.severity, "critical"))
    return build_diagnosis(
        meaning,
        [f"{gpu.label}: {_worst(gpu)}" for gpu in gpus],
        pci=gpus[0].pci,
        count=len(gpus),
        events=events,
    )


def _not_answering(gpu: Gpu) -> str:
    """One sensor may fail on a working GPU, but not its temperature together with its performance state."""
    dead = all(gpu.unreadable.get(metric) == "unknown_error" for metric in ("temp_c", "pstate"))
    return _names(gpu, "unknown_error") if dead else ""


def _garbled(gpu: Gpu) -> str:
    metrics = [metric for metric, why in gpu.unreadable.items() if why == "garbled"]
    return ", ".join(
        f"{metric.removeprefix(UNKNOWN)} is {str(gpu.last[metric])[:60]!r}" for metric in metrics
    )


def _watches(gpu: Gpu) -> str:
    """Return DCGM's health watches that warn or fail. That of power warns whenever the power cap acts."""
    watches = (name for name in gpu.each("health") if gpu.flag(f"health:{name}"))
    return ", ".join(name for name in watches if name != "POWER" or gpu.number("health:POWER") != 10)


def _worst(gpu: Gpu) -> str | None:
    return next((why for why in _BAD if why in gpu.unreadable.values()), None)


def _names(gpu: Gpu, why: str) -> str:
    names = (metric.removeprefix("field:") for metric, reason in gpu.unreadable.items() if reason == why)
    return f"{why.replace('_', ' ')} in {', '.join(names)}"
