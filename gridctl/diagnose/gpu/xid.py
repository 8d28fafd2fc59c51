"""Diagnose the GPU incidents of the current boot: escalate repeats, and merge equal conclusions."""

from collections.abc import Iterator, Mapping

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.gpu.episodes import MEMORY_XIDS, Group, History, Incidents
from gridctl.diagnose.gpu.past_faults import ANY, Past
from gridctl.diagnose.input.timestamps import clusters
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.model.health.findings import SEVERITIES, worse
from gridctl.rules.classify import NVLINK5, Meaning, base_rule, by_rule
from gridctl.rules.diagnosis import address, build_diagnosis, rule
from gridctl.rules.hardware import hardware

_JOB_GAP_S = 60.0
#: Among several NVLink errors, those of the link itself are the origin, not those of its traffic.
_ORIGINS = (149, 150, 144, 74)


class Judged(msgspec.Struct):
    """Incidents of one GPU with the same meaning."""

    group: Group
    classified: Meaning
    count: int


def findings(incidents: Incidents, past: Mapping[str, Past], window_s: float) -> Iterator[Diagnosis]:
    """Yield the diagnoses of the incidents. `past`: further GPU history, by address or UUID."""
    judged = [item for group in incidents.groups() for item in _judge(group, incidents, past)]
    merged: dict[tuple[str, ...], list[Judged]] = {}
    for item in judged:
        merged.setdefault(_merge_key(item), []).append(item)
    for several in merged.values():
        yield _finding(several, window_s)
    if mixed := _mixed(judged, window_s):
        yield mixed


def _judge(group: Group, incidents: Incidents, past: Mapping[str, Past]) -> Iterator[Judged]:
    """Classify a group of incidents, taking the GPU's history into account."""
    history = incidents.histories(group.host).get(group.pci) or History()
    before = past.get(group.pci) or past.get(history.uuid) or Past()
    if ANY in past and len(incidents.histories(group.host)) == 1:
        before = past[ANY]
    meaning = group.head.cause
    limit = hardware().limit
    if meaning.kind == "gpu_lost" and history.losses + before.losses >= limit("repeat", "losses"):
        repeat = by_rule(hardware().rules["gpu_lost.repeat"], meaning.xid)
        yield Judged(group, repeat, max(history.losses, group.count))
    elif MEMORY_XIDS.intersection(group.head.chain) and _failing_memory(history, before):
        yield Judged(group, _replacement(meaning), group.count)
    elif meaning.xid == 13 and (unit := _suspect_unit(group, history)):
        count = history.unit_counts[unit]
        more = f"GPC {unit[0]}, TPC {unit[1]}, {len(history.unit_jobs[unit])} jobs"
        yield Judged(group, by_rule(hardware().rules["xid.13.same_unit"], 13, more), count)
        if group.count > count:
            yield Judged(group, meaning, group.count - count)
    elif meaning.xid == 31 and _suspect_gpu(group, history, incidents):
        yield Judged(group, by_rule(hardware().rules["xid.31.same_gpu"], 31), group.count)
    elif meaning.xid == 74 and max(history.link_failures.values(), default=0) > limit(
        "repeat", "link_failures"
    ):
        harmless = base_rule(meaning) in ("xid.74.harmless", "xid.74.secondary")
        yield Judged(
            group, meaning if harmless else by_rule(hardware().rules["xid.74.repeated"], 74), group.count
        )
    else:
        yield Judged(group, meaning, group.count)


def _failing_memory(history: History, before: Past) -> bool:
    limit = hardware().limit
    if len(history.memory_boots) >= limit("repeat", "memory_boots"):
        return True
    return 1 + before.memory_incidents + before.fresh_row >= limit("repeat", "memory_incidents")


def _replacement(classified: Meaning) -> Meaning:
    row = hardware().rules["memory.repeat"]
    if "replace" in classified.action:
        return classified
    return msgspec.structs.replace(
        classified,
        severity=worse(classified.severity, row.severity),
        action=row.action,
        when=classified.when if classified.preempt else row.when,
        rule=f"{classified.rule}+{row.rule}",
        meaning=f"{classified.meaning}; {row.meaning}",
        source=row.source,
    )


def _suspect_unit(group: Group, history: History) -> tuple[int, int] | None:
    """Return the compute unit on which several jobs failed within a day, if any."""
    limit = hardware().limit
    for unit, jobs in history.unit_jobs.items():
        newest = list(jobs.values())[-1]
        near = [when for when in jobs.values() if newest.within(limit("repeat", "window_jobs_s"), when)]
        if len(near) >= limit("repeat", "unit_jobs"):
            return unit
    return None


def _suspect_gpu(group: Group, history: History, incidents: Incidents) -> bool:
    """Return whether several jobs faulted on this GPU within a day, and none on another of the node."""
    histories = incidents.histories(group.host)
    others = [pci for pci, other in histories.items() if pci != group.pci and other.fault_jobs]
    limit = hardware().limit
    if others or len(history.fault_jobs) < limit("repeat", "gpu_jobs"):
        return False
    newest = list(history.fault_jobs.values())[-1]
    near = [w for w in history.fault_jobs.values() if newest.within(limit("repeat", "window_jobs_s"), w)]
    return len(near) >= limit("repeat", "gpu_jobs")


def _merge_key(entry: Judged) -> tuple[str, ...]:
    """Return the merge key: the same kind and action on one node, or on any node for application faults."""
    meaning = entry.classified
    if meaning.kind == "nvlink_error":
        return (entry.group.host, meaning.kind)
    return ("" if meaning.fault == "app" else entry.group.host, meaning.kind, meaning.action)


def _finding(several: list[Judged], window_s: float) -> Diagnosis:
    head = max(
        several,
        key=lambda item: (item.classified.weight[:2], _origin(item), address(item.group.pci) is not None),
    )
    events = [event for item in several for event in item.group.events]
    hosts = {item.group.host for item in several}
    times = [begin for item in several for begin in item.group.begins]
    count = sum(item.count for item in several)
    if all(base_rule(item.classified).endswith("caused_by") for item in several):
        count = clusters(times, window_s)
    elif len(hosts) > 1 and head.classified.fault == "app":
        count = clusters(times, _JOB_GAP_S)  # the same error on many nodes at once is one job that ended
    return build_diagnosis(
        head.classified,
        head.group.head.evidence,
        pci=head.group.pci,
        count=count,
        lines=sum(item.group.lines for item in several),
        events=events,
    )


def _origin(entry: Judged) -> int:
    number = entry.classified.xid
    return int(entry.classified.kind != "nvlink_error" or number not in NVLINK5 or number in _ORIGINS)


def _mixed(judged: list[Judged], window_s: float) -> Diagnosis | None:
    """Return a summary diagnosis for GPUs that need different actions; None if all need the same."""
    eligible = [
        item
        for item in judged
        if item.classified.action != "none" and not _is_consequence(item, judged, window_s)
    ]
    devices = {
        (item.group.host, "nvlink" if item.classified.kind == "nvlink_error" else item.group.pci)
        for item in eligible
    }
    if len(devices) < 2 or len({item.classified.action for item in eligible}) < 2:
        return None
    head = max(eligible, key=lambda item: item.classified.weight)
    severity = max((item.classified.severity for item in eligible), key=SEVERITIES.index)
    name = "xid.mixed" if len({host for host, _ in devices}) == 1 else "xid.mixed_nodes"
    meaning = msgspec.structs.replace(by_rule(hardware().rules[name], head.classified.xid), severity=severity)
    return build_diagnosis(
        meaning,
        [item.group.head.evidence[0] for item in eligible if item.group.head.evidence],
        pci=head.group.pci,
        count=sum(item.count for item in eligible),
        lines=sum(item.group.lines for item in eligible),
        events=[_summary_event(item) for item in eligible],
    )


def _is_consequence(entry: Judged, judged: list[Judged], window_s: float) -> bool:
    """Return whether an application failed just after a GPU of its node did, and so needs no action."""
    if entry.classified.fault != "app":
        return False
    begins = [
        begin
        for other in judged
        if other.classified.fault != "app" and other.group.host == entry.group.host
        for begin in other.group.begins
    ]
    return any(
        app_begin.after_s(begin) is not None
        and app_begin.within(window_s, begin)
        and begin.after_s(app_begin) == 0.0
        for app_begin in entry.group.begins[:1]
        for begin in begins
    )


def _summary_event(entry: Judged) -> dict[str, object]:
    meaning = entry.classified
    summary: dict[str, object] = {"pci": address(entry.group.pci), "xid": meaning.xid, "kind": meaning.kind}
    summary |= {
        "action": meaning.action,
        "fault": meaning.fault,
        "preempt_job": meaning.preempt,
        "when": meaning.when,
    }
    return summary | ({"node": entry.group.host} if entry.group.host else {})


def all_clear(incidents: Incidents, lines: int) -> Diagnosis:
    """Return the diagnosis for kernel logs without any finding."""
    if incidents.historic:
        return rule("log.historic", incidents.historic_evidence, count=0)
    return rule("log.clean", [f"{plural(lines, 'kernel log line')} read"], count=0)
