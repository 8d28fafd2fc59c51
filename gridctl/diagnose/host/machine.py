"""Diagnose the host from the kernel log: memory modules, heat, slots, drives, ports, hung tasks."""

import re
from collections.abc import Container, Iterator

from gridagent.common.signals.host import HostEvent
from gridagent.common.signals.machine_check import UNNAMED
from gridctl.diagnose.input.timestamps import When
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.classify import hang_type, host_rule
from gridctl.rules.diagnosis import clean, rule

_UNITS_MAX = 1024
_KNOWN_MAX = 65_536
_FEW = 3
#: Recovery event -> the fault that it ends. The fault is still reported, as over.
_FAULT_BY_RECOVERY = {"nic_back": "nic_dead", "port_up": "port_down", "files_back": "files_away"}
_RECOVERY_BY_FAULT = {begun: over for over, begun in _FAULT_BY_RECOVERY.items()}
#: Faults that a reboot clears; worn memory and drives stay worn.
_CLEARED_BY_REBOOT = (
    "hung_driver", "hung_files", "hung_other", "hung_untraced", "lockup", "reset_required", "rx_detect",
    "api_mismatch", "cable", "port_hot", "port_unused", "port_starting", *_RECOVERY_BY_FAULT,
)  # fmt: skip
#: Events that are no faults.
_ROUTINE = ("hung", "no_drive", "nic_probe")
#: Ports are configured within this time after the kernel, or their driver, has started.
_STARTING_S = 600.0
#: Setting the MTU and joining a bond each take the link down once.
_STARTING_DROPS_MAX = 2
#: Drivers of management ports, which are too slow to carry a job's collectives.
_ONBOARD = ("r8169 ", "r8125 ", "tg3 ", "igb ", "igc ", "e1000e ", "bnx2 ")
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


class _Ports:
    """Tells a port that has failed from one that never had a link."""

    def __init__(self, booted: When | None) -> None:
        self._booted = booted
        self._probed: dict[str, When] = {}
        self._drops: dict[str, int] = {}  #: while starting
        self._used: dict[str, bool] = {}  #: address -> whether it has been up

    def judge(self, event: HostEvent, when: When) -> str:
        """Return the type of an event; "port_starting" for a drop while the port is being configured."""
        pci = event.unit
        if len(self._used) + len(self._probed) >= _UNITS_MAX:
            return event.says
        if event.says == "nic_probe":
            self._probed[pci] = when
        elif event.says == "port_up":
            self._used[pci] = True
        elif event.says == "port_down" or event.mark == "unplugged":
            starting = self._is_starting(pci, when)
            if not self._used.setdefault(pci, not starting):
                return "port_unused"
            if starting and event.says == "port_down" and self._drops.get(pci, 0) < _STARTING_DROPS_MAX:
                self._drops[pci] = self._drops.get(pci, 0) + 1
                return "port_starting"
        return event.says

    def _is_starting(self, pci: str, when: When) -> bool:
        if when.uptime_s is not None:
            return when.uptime_s < _STARTING_S
        starts = [start for start in (self._booted, self._probed.get(pci)) if start is not None]
        if when == When():  # a log without times: it must reach back to the start
            return bool(starts)
        return any((age_s := when.after_s(start)) is not None and age_s < _STARTING_S for start in starts)


class Machine:
    """Collect the host events of all nodes."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._units: dict[str, dict[tuple[str, str], _Unit]] = {}  #: node -> (event type, unit) -> events
        self._known = 0  #: units of all nodes
        self._heat: dict[str, _Heat] = {}
        self._ports: dict[str, _Ports] = {}

    def take(self, host: str, when: When, event: HostEvent, message: str) -> None:
        """Process one kernel event."""
        if event.says in ("hot", "cool"):
            if host in self._heat or (event.says == "hot" and len(self._heat) < _UNITS_MAX):
                self._heat.setdefault(host, _Heat()).take(event, when, message, self._window_s)
            return
        event_type = event.says
        if event_type in ("nic_probe", "port_up", "port_down", "cable"):
            event_type = self._port(host, when, event)
        if event_type in _ROUTINE:
            return
        if event_type.startswith("hung_"):
            message = event.mark
            event_type = "hung_other" if hang_type(event_type, event.unit) == "hung_other" else event_type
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

    def _port(self, host: str, when: When, event: HostEvent) -> str:
        if host not in self._ports and len(self._ports) < _UNITS_MAX:
            self._ports[host] = _Ports(None)
        if event.says == "port_up":
            self._forget(host, [(says, event.unit) for says in ("port_unused", "port_starting", "cable")])
        return self._ports[host].judge(event, when) if host in self._ports else event.says

    def _forget(self, host: str, keys: list[tuple[str, str]]) -> None:
        units = self._units.get(host, {})
        self._known -= sum(units.pop(key, None) is not None for key in keys)

    def reboot(self, host: str, when: When) -> None:
        """Forget the faults of a node that a reboot, at `when`, clears."""
        self._forget(host, [key for key in self._units.get(host, ()) if key[0] in _CLEARED_BY_REBOOT])
        if host in self._ports or len(self._ports) < _UNITS_MAX:
            self._ports[host] = _Ports(when)

    def hung(self, host: str) -> list[str]:
        """Return the lines that show that queries of this node's driver hang."""
        stuck = ("hung_driver", "reset_required")
        return [unit.evidence[0] for says, _, unit in self._judged(host, False) if says in stuck]

    def _judged(self, host: str, has_lost_gpu: bool) -> Iterator[tuple[str, str, _Unit]]:
        """Yield the type, name and events of a node's units, without those that another one explains."""
        units = self._units.get(host, {})
        types = {says for says, _ in units}
        files = not types.isdisjoint(("files_away", "hung_files"))
        stuck = has_lost_gpu or files or not types.isdisjoint(("hung_driver", "hung_untraced", "drive_lost"))
        named = {says for says, name in units if name != UNNAMED}
        for (says, name), unit in units.items():
            if says == "hung_untraced":
                says = "hung_files" if files else "hung_driver"
            explained = (
                (says == "drive_error" and ("drive_lost", name) in units)
                or (says == "hung_files" and "files_away" in types)
                or (says == "hung_other" and stuck)
                or (says in ("ce", "ue") and name == UNNAMED and says in named)
            )
            if not explained:
                yield "port_down" if says == "port_starting" else says, name, unit

    def hosts(self) -> list[str]:
        """Return the nodes that have any event."""
        return list(self._units)

    def findings(self, with_lost_gpu: Container[str] = ()) -> Iterator[Diagnosis]:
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
        for host in self._units:
            for event_type, name, unit in self._judged(host, host in with_lost_gpu):
                last_type = _RECOVERY_BY_FAULT[event_type] if unit.back else event_type
                rule_name = host_rule(last_type, lines=unit.lines, count=unit.count, overflow=unit.overflow)
                if rule_name == "nic.port_down" and unit.evidence[0].startswith(_ONBOARD):
                    rule_name = "nic.port_onboard"
                if rule_name:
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
    pci = units[0][0] if name.startswith("nic.") and name != "nic.port_unused" else None
    single = name in ("query.hung", "driver.reset_required", "fabric.out_of_sync", "files.blocked")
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
