"""Diagnose the host from the kernel log: memory modules, heat, slots, drives, hung driver queries."""

import re
from collections.abc import Iterator

from gridagent.signals.host import HostEvent
from gridctl.diagnose.input.timestamps import When
from gridctl.model.diagnosis import Diagnosis
from gridctl.rules.classify import QUERIES, host_rule
from gridctl.rules.diagnosis import clean, rule

_UNITS_MAX = 1024
_KNOWN_MAX = 65_536
_FEW = 3
#: Recovery event -> the fault that it ends. The fault is still reported, as over.
_FAULT_BY_RECOVERY = {"nic_back": "nic_dead", "port_up": "port_down", "files_back": "files_away"}
_RECOVERY_BY_FAULT = {begun: over for over, begun in _FAULT_BY_RECOVERY.items()}
#: Faults that a reboot clears; worn memory and drives stay worn.
_CLEARED_BY_REBOOT = ("hung", "lockup", "reset_required", "cable", *_RECOVERY_BY_FAULT)
#: Namespaces and partitions belong to the drive whose name they begin with.
_PARTITION = re.compile(r"^(nvme[0-9]+)n[0-9]+(?:p[0-9]+)?$")


class _Unit:
    """The events of one memory module, processor, drive or program."""

    def __init__(self) -> None:
        self.count = 0
        self.most = 0
        self.lines = 0
        self.overflow = False
        self.back = False  #: it has recovered since
        self.evidence: list[str] = []

    def take(self, event: HostEvent, message: str) -> None:
        self.count += event.count
        self.most = max(self.most, event.count)
        self.lines += 1
        self.overflow |= event.mark == "OVERFLOW"
        if len(self.evidence) < _FEW:
            self.evidence.append(clean(message))


class _Heat:
    """CPU overheating. Every core logs it; it is one event until all have cooled or the log goes quiet."""

    def __init__(self) -> None:
        self.lines = 0
        self.episodes = 0
        self.total = 0  #: the processor's own count of events
        self.hot: set[tuple[str, str]] = set()  #: core or package, and the processor
        self.last: When | None = None
        self.evidence: list[str] = []

    def take(self, event: HostEvent, when: When, message: str, window_s: float) -> None:
        if event.says == "hot":
            quiet = self.last is not None and not when.within(window_s, self.last)
            if not self.hot or quiet:
                self.episodes += 1
            if len(self.hot) < _UNITS_MAX:
                self.hot.add((event.mark, event.unit))
            self.total = max(self.total, event.count)
        else:
            self.hot.discard((event.mark, event.unit))
        self.lines += 1
        self.last = when if self.last is None else self.last.joined(when)
        if len(self.evidence) < _FEW:
            self.evidence.append(clean(message))


class Machine:
    """Collect the host events of all nodes."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._units: dict[str, dict[tuple[str, str], _Unit]] = {}  #: node -> (event type, unit) -> events
        self._known = 0  #: units of all nodes
        self._heat: dict[str, _Heat] = {}

    def take(self, host: str, when: When, event: HostEvent, message: str) -> None:
        """Process one kernel event."""
        if event.says in ("hot", "cool"):
            if host in self._heat or (event.says == "hot" and len(self._heat) < _UNITS_MAX):
                self._heat.setdefault(host, _Heat()).take(event, when, message, self._window_s)
            return
        event_type = event.says
        if event_type == "hung" and event.unit not in QUERIES:
            return  # any other hung task could be waiting for anything
        if event_type == "oom" and event.mark:
            event_type = "oom_cgroup"
        if event_type in _FAULT_BY_RECOVERY:
            if begun := self._units.get(host, {}).get((_FAULT_BY_RECOVERY[event_type], event.unit)):
                begun.back = True
            return
        unit = _PARTITION.sub(r"\1", event.unit) if event_type.startswith("drive_") else event.unit
        if host not in self._units and len(self._units) >= _UNITS_MAX:
            return
        units = self._units.setdefault(host, {})
        if (event_type, unit) not in units:
            if len(units) >= _UNITS_MAX or self._known >= _KNOWN_MAX:
                return
            self._known += 1
            units[event_type, unit] = _Unit()
        units[event_type, unit].take(event, message)
        units[event_type, unit].back = False

    def reboot(self, host: str) -> None:
        """Forget the faults of a node that a reboot clears."""
        units = self._units.get(host, {})
        for key in [key for key in units if key[0] in _CLEARED_BY_REBOOT]:
            del units[key]
            self._known -= 1

    def hung(self, host: str) -> list[str]:
        """Return the lines that show that queries of this node's driver hang."""
        units = [self.units(host, event_type) for event_type in ("hung", "reset_required")]
        return [line for unit in units for found in unit.values() for line in found.evidence[:1]]

    def hosts(self) -> list[str]:
        """Return the nodes that have any event."""
        return list(self._units)

    def units(self, host: str, says: str) -> dict[str, _Unit]:
        """Return a node's events of one type, by unit."""
        return {key[1]: unit for key, unit in self._units.get(host, {}).items() if key[0] == says}

    def findings(self) -> Iterator[Diagnosis]:
        """Yield one diagnosis per node and rule, with the units as its events."""
        for host, heat in self._heat.items():
            if heat.episodes:
                event: dict[str, object] = {"total_events": heat.total, "cleared": not heat.hot}
                yield rule(
                    "cpu.hot",
                    heat.evidence,
                    count=heat.episodes,
                    lines=heat.lines,
                    events=[_with_node(host, event)],
                )
        found: dict[tuple[str, str], list[tuple[str, _Unit]]] = {}
        for host, units in self._units.items():
            for (event_type, name), unit in units.items():
                known = event_type == "drive_error" and ("drive_lost", name) in units
                last_type = _RECOVERY_BY_FAULT[event_type] if unit.back else event_type
                rule_name = host_rule(last_type, lines=unit.lines, count=unit.count, overflow=unit.overflow)
                if rule_name and not known:
                    found.setdefault((host, rule_name), []).append((name, unit))
        for (host, rule_name), named in found.items():
            yield _finding(host, rule_name, named)


def _finding(host: str, name: str, units: list[tuple[str, _Unit]]) -> Diagnosis:
    what = {"nic.slot_power": "watts"}.get(name, "count")
    events = []
    for unit_name, unit in units:
        event: dict[str, object] = {"unit": unit_name, "lines": unit.lines}
        event[what] = unit.most if what == "watts" else unit.count
        if unit.overflow:
            event["overflow"] = True
        events.append(_with_node(host, event))
    pci = units[0][0] if name.startswith("nic.") else None
    single = name in ("query.hung", "driver.reset_required", "fabric.out_of_sync")
    return rule(
        name,
        [line for _, unit in units for line in unit.evidence],
        pci=pci,
        count=1 if single else len(units),
        lines=sum(unit.lines for _, unit in units),
        events=events,
    )


def _with_node(host: str, event: dict[str, object]) -> dict[str, object]:
    return event | ({"node": host} if host else {})
