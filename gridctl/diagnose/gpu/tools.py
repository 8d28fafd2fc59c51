"""Diagnose what GPU tools concluded themselves: errors, failed tests, and GPUs that are not listed."""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.gpu.gauges import Gpu
from gridctl.diagnose.gpu.output import Verdict
from gridctl.diagnose.gpu.peers import is_in_use
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import clean, rule

_VERDICTS_MAX = 32_768
_ALL_CLEAR = ("dcgm.diag_passed", "dcgm.health_passed", "lspci.listed", "lspci.well", "lspci.idle")
_UNREACHED = ("smi.lost", "smi.no_handle", "smi.rev_ff")
#: Models that come on boards of four or eight.
_BOARD = re.compile(r"SXM|HBM3|\bH200(?! NVL)|\bB[23]00")


class Tools:
    """Collect verdicts: the first of each rule for each GPU."""

    def __init__(self) -> None:
        self._verdicts: dict[str, dict[object, Verdict]] = {}

    def take(self, verdict: Verdict) -> None:
        """Process one verdict."""
        found = self._verdicts.setdefault(verdict.rule, {})
        test = verdict.text if verdict.rule == "dcgm.diag_passed" else ""
        if len(found) < _VERDICTS_MAX:
            short = msgspec.structs.replace(verdict, text=clean(verdict.text))
            found.setdefault((verdict.host, verdict.index, verdict.pci, test), short)

    def _of(self, name: str) -> list[Verdict]:
        return list(self._verdicts.get(name, {}).values())

    @property
    def suspect(self) -> str:
        """The address of a GPU that no tool can reach; "" if there is none."""
        return next((one.pci for name in _UNREACHED[:2] for one in self._of(name) if one.pci), "")

    def findings(
        self, gpus: Sequence[Gpu], explained: bool, found: Sequence[Diagnosis]
    ) -> Iterator[Diagnosis]:
        """Yield the diagnoses that nothing else explains.

        Args:
            gpus: The GPUs that were read.
            explained: A fatal switch error is known.
            found: The diagnoses so far.
        """
        decisive = {
            (str(event.get("node") or ""), event.get("pci") or diagnosis.pci)
            for diagnosis in found
            if diagnosis.preempt_job
            for event in diagnosis.events or [{}]
        }
        self._excuse_held_gpus(gpus)
        for name in self._verdicts:
            verdicts = self._of(name) if name and name not in _ALL_CLEAR else []
            if name in _UNREACHED:
                verdicts = [v for v in verdicts if not (v.pci and {(v.host, v.pci), ("", v.pci)} & decisive)]
            elif name == "smi.container":
                # The host fails too, so the container is not to blame.
                broken = {v.host for other in (*_UNREACHED, "smi.no_driver") for v in self._of(other)}
                verdicts = [v for v in verdicts if v.host not in broken | {host for host, _ in decisive}]
            if verdicts and not (name == "smi.no_handle" and explained):
                yield _diagnosis(name, verdicts)
        if not explained and not decisive:
            yield from self._missing(gpus)

    def _excuse_held_gpus(self, gpus: Sequence[Gpu]) -> None:
        """A process that holds a GPU in exclusive mode makes it fail with the same words."""
        held = {(gpu.host, gpu.index) for gpu in gpus if is_in_use(gpu)}
        held |= {(one.host, one.index) for one in self._of("dcgm.setup")}
        for one in self._verdicts.pop("dcgm.odd_gpu", {}).values():
            is_held = not held.isdisjoint([(one.host, one.index), (one.host, None)])
            self.take(msgspec.structs.replace(one, rule="dcgm.setup") if is_held else one)

    def _missing(self, gpus: Sequence[Gpu]) -> Iterator[Diagnosis]:
        listed = [gpu for gpu in gpus if "listed" in gpu.last]
        boards = Counter(gpu.host for gpu in listed if _BOARD.search(gpu.product))
        slots = Counter(one.host for one in self._of("lspci.listed"))
        named = {one.host for name in _UNREACHED for one in self._of(name)}
        for host, seen in Counter(gpu.host for gpu in listed).items():
            node = {"node": host} if host else {}
            if host not in named and seen < slots[host]:
                text = f"{host} the bus lists {slots[host]} GPUs, the driver {seen}".lstrip()
                yield rule("smi.gpus_missing", [text], events=[{"seen": seen, "want": slots[host], **node}])
            elif host not in named and seen == boards[host] == 7:
                yield rule(
                    "smi.seven_gpus",
                    [f"{host} 7 GPUs are listed".lstrip()],
                    events=[{"seen": 7, "want": 8, **node}],
                )

    def all_clear(self) -> Iterator[Diagnosis]:
        """Yield an all-clear for each tool that found nothing."""
        if tests := dict.fromkeys(one.text for one in self._of("dcgm.diag_passed")):
            yield rule("dcgm.diag_passed", [f"passed: {', '.join(tests)}"], count=0)
        if self._of("dcgm.health_passed"):
            yield rule("dcgm.health_passed", ["Overall Health: Healthy"], count=0)
        if idle := self._of("lspci.idle"):
            yield rule("lspci.idle", [one.text for one in idle], count=0)
        elif devices := self._of("lspci.well"):
            gpus = plural(len(self._of("lspci.listed")), "NVIDIA GPU")
            yield rule("lspci.well", [f"{plural(len(devices), 'device')} listed, with {gpus}"], count=0)


def _diagnosis(name: str, verdicts: list[Verdict]) -> Diagnosis:
    fields: list[Mapping[str, object]] = [{"node": v.host or None, "index": v.index} for v in verdicts]
    events = [
        {"pci": verdict.pci or None} | {key: value for key, value in known.items() if value is not None}
        for verdict, known in zip(verdicts, fields, strict=True)
    ]
    seen = (f"{_place(verdict)}: {verdict.text}".removeprefix(": ") for verdict in verdicts)
    return rule(name, seen, pci=verdicts[0].pci, count=len(verdicts), events=events)


def _place(verdict: Verdict) -> str:
    return f"{verdict.host} {'' if verdict.index is None else f'GPU {verdict.index}'}".strip()
