"""Derive findings about NVSwitches, PCIe, host memory, drives and NICs from a node's kernel log.

The rules are those of `gridctl diagnose` (hardware.tsv), applied line by line. A counter and a log line may
report the same event, so both belong to one layer and do not confirm each other.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping

import msgspec

from gridagent.common.signals.host import HostEvent
from gridagent.common.signals.host_parser import WORDS, HostParser
from gridagent.common.signals.lines import unwrap
from gridagent.common.signals.nvlink import switch_error
from gridagent.common.signals.pcie import PcieLine
from gridctl.detect.hardware.gpu import Cleared
from gridctl.detect.hardware.gpu_log import LogResult, suppressed
from gridctl.model.health.findings import Finding, Suppressed, raw_lines
from gridctl.rules.classify import GPU_DRIVERS, hang_type, host_rule, switch_rule
from gridctl.rules.hardware import hardware
from gridctl.rules.pcie import ErrorSources, line_rule
from gridctl.rules.tables import Rule

#: Lines without any of these are skipped: this test is cheaper than unwrapping the line.
_WORDS = ("nvswitch", "detected NVSwitch", *WORDS)
#: Drives are on PCIe, so a lost drive and its failed link are one signal.
_LAYERS = {
    "sxid": "nvswitch",
    "edac": "memory",
    "oom": "memory",
    "cpu": "thermal",
    "query": "driver",
    "drive": "pcie",
}
#: Host memory errors are counted over this window (mcelog's day), for at most `_UNITS_MAX` modules.
_DAY_S = 86400.0
_UNITS_MAX = 1024
_TIMES_MAX = 64
_TRACE_S = 5.0
_TEXT_CHARS_MAX = 200
_NAMESPACE = re.compile(r"^(nvme[0-9]+)n[0-9]+(?:p[0-9]+)?$")
#: Events that are attributed to an adapter; all others are attributed to the node.
_ADAPTER_EVENTS = ("slot_power", "nic_dead", "nic_back", "port_hot")
#: Ignored here: port states are sampled, and evaluated over time.
_PORT_EVENTS = ("port_down", "port_up", "cable")


class HostLog:
    """Process one node's log. `device_of` maps an address to a device; `findings` are the current ones."""

    def __init__(
        self,
        node: str,
        device_of: Callable[[str], str],
        findings: Mapping[tuple[str, str, str], Finding],
        window_s: float,
    ) -> None:
        self._node = node
        self._device_of = device_of
        self._findings = findings
        self._window_s = window_s  #: an event this soon after another is its consequence
        self._units: dict[tuple[str, str], deque[tuple[float, int]]] = {}  #: unit -> time, error count
        self._hot: dict[tuple[str, str], None] = {}  #: (core or package, processor)
        self._parser = HostParser()
        self._hung_unix_s: float | None = None  #: when the task was reported whose call trace is being read
        self._sources = ErrorSources()
        self._links: dict[str, tuple[float, str]] = {}  #: address -> its last uncorrected error

    def feed(self, t_unix_s: float, line: str) -> Iterator[LogResult]:
        """Process one line."""
        for found in self._parse_line(t_unix_s, line):
            if isinstance(found, Cleared):
                yield found
            else:
                yield msgspec.structs.replace(found, raw=raw_lines([*found.raw, line]))

    def _parse_line(self, t_unix_s: float, line: str) -> Iterator[LogResult]:
        if not any(word in line for word in _WORDS) or not (record := unwrap(line)).kernel:
            return
        for message in record.message.split("\n"):
            if error := switch_error(message):
                if name := switch_rule(error):
                    yield self._finding_for_rule(
                        t_unix_s, name, message, self._device_of(error.pci), error.pci
                    )
                continue
            for event in self._parser.parse(message):
                if isinstance(event, PcieLine):
                    yield from self._pcie(t_unix_s, event, message)
                elif event.says.startswith("hung"):
                    yield from self._hang(t_unix_s, event)
                else:
                    yield from self._host(t_unix_s, event, message)

    def attribute_to_link(self, found: Finding | Suppressed) -> Finding | Suppressed:
        """Attribute a GPU that fell off the bus to its PCIe link, if the link failed just before."""
        if not isinstance(found, Finding) or found.kind != "gpu_lost" or found.rule.endswith("+site"):
            return found
        for pci, (at_unix_s, text) in self._links.items():
            own = pci[:-2] == found.pci[:-2] or self._sources.is_port(pci)
            if own and 0 <= found.t_unix_s - at_unix_s <= self._window_s:
                row = hardware().rules["gpu_lost.pcie_first"]
                why = [*found.why, f"{row.meaning}: {text[:_TEXT_CHARS_MAX]!r}"]
                return msgspec.structs.replace(
                    found,
                    action=row.action,
                    why=why,
                    raw=raw_lines([text, *found.raw]),
                    rule=f"{found.rule}+pcie",
                )
        return found

    @property
    def awaits_trace(self) -> bool:
        """Whether a hung task is still to be judged."""
        return self._hung_unix_s is not None

    def overdue(self, t_unix_s: float) -> Iterator[LogResult]:
        """Judge a hung task whose call trace, which the kernel prints at once, has not arrived."""
        if self._hung_unix_s is not None and t_unix_s - self._hung_unix_s >= _TRACE_S:
            for event in self._parser.end():
                yield from self._hang(t_unix_s, event)

    def _hang(self, t_unix_s: float, event: HostEvent) -> Iterator[LogResult]:
        self._hung_unix_s = t_unix_s if event.says == "hung" else None
        event_type = hang_type(event.says, event.unit)
        name = host_rule(event_type, lines=1, count=1, overflow=False)
        if not name or event_type == "hung_other":
            return  # it could be waiting for anything
        found = self._finding_for_rule(t_unix_s, name, event.mark, "node")
        if isinstance(found, Finding) and event_type == "hung_files":
            # No line reports that the wait has ended, so a finding would never clear.
            found = suppressed(found, "a file server that stays silent is reported by its own message")
        yield msgspec.structs.replace(found, raw=raw_lines([event.mark]))

    def _host(self, t_unix_s: float, event: HostEvent, message: str) -> Iterator[LogResult]:
        if event.says in ("hot", "cool"):
            yield from self._heat(t_unix_s, event, message)
            return
        if event.says in _PORT_EVENTS or event.says == "api_mismatch":
            return  # the wrong library of one container is no fault of the node
        if event.says == "files_back":
            yield Cleared(hardware().rules["files.away"].kind, "node", _layer("files.away"))
            return
        unit = _NAMESPACE.sub(r"\1", event.unit) if event.says.startswith("drive_") else event.unit
        lines, count = self._count_errors(t_unix_s, (event.says, unit), event.count)
        overflow = event.mark == "OVERFLOW"
        event_type = "oom_cgroup" if event.says == "oom" and event.mark else event.says
        if name := host_rule(event_type, lines=lines, count=count, overflow=overflow):
            pci = unit if event_type in _ADAPTER_EVENTS else ""
            yield self._finding_for_rule(t_unix_s, name, message, self._device_of(pci), pci)

    def _count_errors(self, t_unix_s: float, key: tuple[str, str], count: int) -> tuple[int, int]:
        """Add one line with `count` errors, and return the unit's lines and errors within a day."""
        if key not in self._units and len(self._units) >= _UNITS_MAX:
            return 1, count
        seen = self._units.setdefault(key, deque(maxlen=_TIMES_MAX))
        seen.append((t_unix_s, count))
        while t_unix_s - seen[0][0] > _DAY_S:
            seen.popleft()
        return len(seen), sum(number for _, number in seen)

    def _heat(self, t_unix_s: float, event: HostEvent, message: str) -> Iterator[LogResult]:
        if event.says == "hot":
            if len(self._hot) < _UNITS_MAX:
                self._hot[event.mark, event.unit] = None
            yield self._finding_for_rule(t_unix_s, "cpu.hot", message, "node")
        elif self._hot.pop((event.mark, event.unit), self) is None and not self._hot:
            yield Cleared(hardware().rules["cpu.hot"].kind, "node", _layer("cpu.hot"))

    def _pcie(self, t_unix_s: float, parsed: PcieLine, message: str) -> Iterator[LogResult]:
        pci = self._sources.device_of(parsed)
        device = self._device_of(pci)
        gpu = parsed.driver in GPU_DRIVERS or device.startswith("gpu:")
        if parsed.severity in ("nonfatal", "fatal") and len(self._links) < _UNITS_MAX:
            self._links[pci] = (t_unix_s, raw_lines([message])[0])
        if not (name := line_rule(parsed, gpu=gpu)):
            return
        found = self._finding_for_rule(t_unix_s, name, message, device, pci)
        lost = [known for known in self._findings.values() if known.kind == "gpu_lost"]
        if isinstance(found, Finding) and any(
            0 <= t_unix_s - known.t_unix_s <= self._window_s for known in lost
        ):
            found = suppressed(found, "a consequence of a GPU falling off the bus", rule="chain.gpu_lost")
        yield found

    def _finding_for_rule(
        self, t_unix_s: float, name: str, message: str, device: str, pci: str = ""
    ) -> Finding | Suppressed:
        row: Rule = hardware().rules[name]
        found = Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device=device,
            kind=row.kind,
            severity=row.severity,
            action=row.action,
            preempt_job=row.preempt == "yes",
            when=row.when,
            why=[f"{row.meaning}: {message[:_TEXT_CHARS_MAX]!r}"],
            rule=name,
            layer=_layer(name),
            fault=row.fault,
            pci=pci,
        )
        if row.severity == "info":
            return suppressed(found, "info events never move a job")
        return found


def _layer(name: str) -> str:
    begin = name.partition(".")[0]
    return _LAYERS.get(begin, begin)
