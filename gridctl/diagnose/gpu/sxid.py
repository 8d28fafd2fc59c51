"""Diagnose NVSwitch errors (SXid). Headline messages count; lines that only dump registers do not."""

from collections.abc import Iterator

from gridagent.common.signals.nvlink import SwitchError
from gridctl.diagnose.input.timestamps import When, clusters
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.classify import switch_rule
from gridctl.rules.diagnosis import clean, rule
from gridctl.rules.hardware import hardware

_EVENTS_MAX = 1024
_ALL_EVENTS_MAX = 65_536
_FEW = 3


class _Found:
    """Distinct errors of one rule on one node."""

    def __init__(self, first: SwitchError) -> None:
        self.first = first
        self.lines = 0
        self.times: list[When] = []
        self.events: dict[tuple[str, int, int | None], dict[str, object]] = {}
        self.evidence: list[str] = []


class Switches:
    """Collect the NVSwitch errors of all nodes."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._found: dict[str, dict[str, _Found]] = {}  #: node -> rule -> what was found
        self._events = 0  #: of all nodes
        self._headlines: set[tuple[str, str, int]] = set()

    def take(self, host: str, when: When, error: SwitchError, message: str) -> None:
        """Process one line of the switch driver."""
        key = (host, error.pci, error.sxid)
        dump = not error.text.lower().startswith(("fatal", "non-fatal", "nonfatal"))
        name = switch_rule(error)
        if name is None or (dump and key in self._headlines):
            return
        if not dump and len(self._headlines) < _EVENTS_MAX:
            self._headlines.add(key)
        if host not in self._found and len(self._found) >= _EVENTS_MAX:
            return
        found = self._found.setdefault(host, {}).setdefault(name, _Found(error))
        found.lines += 1
        if len(found.times) < _EVENTS_MAX:
            found.times.append(when)
        if len(found.evidence) < _FEW:
            found.evidence.append(clean(message))
        event: dict[str, object] = {"sxid": error.sxid, "pci": error.pci or None, "switch": error.switch}
        event |= {"link": error.link} | ({"node": host} if host else {})
        if len(found.events) < _EVENTS_MAX and self._events < _ALL_EVENTS_MAX:
            self._events += (error.pci, error.sxid, error.link) not in found.events
            found.events.setdefault((error.pci, error.sxid, error.link), event)

    def reboot(self, host: str) -> None:
        """Forget a node's errors from before a reboot."""
        self._events -= sum(len(found.events) for found in self._found.pop(host, {}).values())

    def findings(self, suspect: str) -> Iterator[Diagnosis]:
        """Yield the diagnoses. `suspect`: address of an unreachable GPU to blame for fatal errors, or ""."""
        for name, found in [item for rules in self._found.values() for item in rules.items()]:
            fatal = hardware().rules[name].preempt == "yes"
            count = clusters(found.times, self._window_s) if fatal else len(found.events)
            pci = (suspect if fatal else "") or found.first.pci
            evidence = found.evidence
            if fatal and suspect:
                evidence = [*evidence, f"no tool can reach GPU {suspect}"]
            yield rule(
                name,
                evidence,
                pci=pci,
                sxid=found.first.sxid,
                count=count,
                lines=found.lines,
                events=list(found.events.values()),
            )
