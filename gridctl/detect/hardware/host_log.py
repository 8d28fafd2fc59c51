"""What the kernel of one node says of what is around its GPUs: switches, PCIe, memory, drives, adapters.

The rules are those of `gridctl diagnose` (hardware.tsv), line by line. A counter may tell the same as a line
does, so both are of one layer: what one event says twice is no second word.
"""

import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping

import msgspec

from gridagent.signals.host import HostEvent, host_event
from gridagent.signals.lines import unwrap
from gridagent.signals.nvlink import switch_error
from gridagent.signals.pcie import PcieLine, pcie_line
from gridctl.detect.hardware.gpu import Cleared
from gridctl.detect.hardware.gpu_log import Told, suppressed
from gridctl.model.findings import Finding, Suppressed, raw_lines
from gridctl.rules.classify import GPU_DRIVERS, QUERIES, host_rule, switch_rule
from gridctl.rules.hardware import Rule, hardware

#: A line with none of these is of no interest; to find out costs less than to take off its wrapper.
_WORDS = (
    "nvswitch", "AER: ", "PCIe Bus Error", "DPC: ", "pciehp", "EDAC ", " temperature", "blocked for more",
    "power on the PCIe slot", "ut of memory", "nvme", ", dev ", "filesystem", "forced readonly",
    "mlx5_core", "NV_ERR_", "nfs: server", "Lustre", "detected NVSwitch",
)  # fmt: skip
#: A drive hangs on PCIe: that it left, and that its link failed, is one word.
_LAYERS = {
    "sxid": "nvswitch",
    "edac": "memory",
    "oom": "memory",
    "cpu": "thermal",
    "query": "driver",
    "drive": "pcie",
}
#: The hosts' memory is counted for so long (mcelog's day), and by so many modules.
_DAY_S = 86400.0
_UNITS_MAX = 1024
_TIMES_MAX = 64
_TEXT_CHARS_MAX = 200
_NAMESPACE = re.compile(r"^(nvme[0-9]+)n[0-9]+(?:p[0-9]+)?$")
#: Events of a device of its own; all else is the node's.
_OF_ADAPTERS = ("slot_power", "nic_dead", "nic_back")
#: States of ports are sampled, and count over time.
_OF_PORTS = ("port_down", "port_up", "cable")


class HostLog:
    """One node's. `device_of` names the device at an address, `findings` is what holds for the node now."""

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
        self._window_s = window_s  #: what follows this soon after something is its consequence
        self._units: dict[tuple[str, str], deque[tuple[float, int]]] = {}  #: unit -> when, how many errors
        self._hot: dict[tuple[str, str], None] = {}  #: core or package, and the processor
        self._sources: dict[str, str] = {}  #: port -> the device whose message it reported last
        self._links: dict[str, tuple[float, str]] = {}  #: address -> its last uncorrected error

    def feed(self, t_unix_s: float, line: str) -> Iterator[Told]:
        """Takes one line."""
        for found in self._told(t_unix_s, line):
            yield (
                found if isinstance(found, Cleared) else msgspec.structs.replace(found, raw=raw_lines([line]))
            )

    def _told(self, t_unix_s: float, line: str) -> Iterator[Told]:
        if not any(word in line for word in _WORDS) or not (record := unwrap(line)).kernel:
            return
        for message in record.message.split("\n"):
            if error := switch_error(message):
                if name := switch_rule(error):
                    yield self._by(t_unix_s, name, message, self._device_of(error.pci), error.pci)
            elif event := host_event(message):
                yield from self._host(t_unix_s, event, message)
            elif told := pcie_line(message):
                yield from self._pcie(t_unix_s, told, message)

    def after_its_link(self, found: Finding | Suppressed) -> Finding | Suppressed:
        """That a GPU has left the bus, where its PCIe link failed just before: then the link is the cause."""
        if not isinstance(found, Finding) or found.kind != "gpu_lost" or found.rule.endswith("+site"):
            return found
        for pci, (at_unix_s, text) in self._links.items():
            own = pci[:-2] == found.pci[:-2] or pci in self._sources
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

    def _host(self, t_unix_s: float, event: HostEvent, message: str) -> Iterator[Told]:
        if event.says in ("hot", "cool"):
            yield from self._heat(t_unix_s, event, message)
            return
        if event.says in _OF_PORTS or (event.says == "hung" and event.unit not in QUERIES):
            return  # whatever else hangs may wait for anything
        if event.says == "files_back":
            yield Cleared(hardware().rules["files.away"].kind, "node", _layer("files.away"))
            return
        unit = _NAMESPACE.sub(r"\1", event.unit) if event.says.startswith("drive_") else event.unit
        lines, count = self._counted(t_unix_s, (event.says, unit), event.count)
        overflow = event.mark == "OVERFLOW"
        says = "oom_cgroup" if event.says == "oom" and event.mark else event.says
        if name := host_rule(says, lines=lines, count=count, overflow=overflow):
            pci = unit if says in _OF_ADAPTERS else ""
            yield self._by(t_unix_s, name, message, self._device_of(pci), pci)

    def _counted(self, t_unix_s: float, key: tuple[str, str], count: int) -> tuple[int, int]:
        """Lines and errors of a unit within a day, with these."""
        if key not in self._units and len(self._units) >= _UNITS_MAX:
            return 1, count
        seen = self._units.setdefault(key, deque(maxlen=_TIMES_MAX))
        seen.append((t_unix_s, count))
        while t_unix_s - seen[0][0] > _DAY_S:
            seen.popleft()
        return len(seen), sum(number for _, number in seen)

    def _heat(self, t_unix_s: float, event: HostEvent, message: str) -> Iterator[Told]:
        if event.says == "hot":
            if len(self._hot) < _UNITS_MAX:
                self._hot[event.mark, event.unit] = None
            yield self._by(t_unix_s, "cpu.hot", message, "node")
        elif self._hot.pop((event.mark, event.unit), self) is None and not self._hot:
            yield Cleared(hardware().rules["cpu.hot"].kind, "node", _layer("cpu.hot"))

    def _pcie(self, t_unix_s: float, told: PcieLine, message: str) -> Iterator[Told]:
        pci = self._meant(told)
        device = self._device_of(pci)
        gpu = told.driver in GPU_DRIVERS or device.startswith("gpu:")
        if told.severity in ("nonfatal", "fatal") and len(self._links) < _UNITS_MAX:
            self._links[pci] = (t_unix_s, raw_lines([message])[0])
        if not (name := _pcie_rule(told, gpu)):
            return
        found = self._by(t_unix_s, name, message, device, pci)
        lost = [known for known in self._findings.values() if known.kind == "gpu_lost"]
        if isinstance(found, Finding) and any(
            0 <= t_unix_s - known.t_unix_s <= self._window_s for known in lost
        ):
            found = suppressed(found, "follows a GPU that left the bus: its echo", rule="chain.gpu_lost")
        yield found

    def _meant(self, told: PcieLine) -> str:
        """The device that is meant: the sender of what a port reports, also for the port's outcome."""
        if told.says == "report":
            if told.source != told.pci and len(self._sources) < _UNITS_MAX:
                self._sources[told.pci] = told.source
            return told.source
        if told.says in ("failed", "recovered"):
            return self._sources.get(told.pci, told.pci)
        return told.pci

    def _by(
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
            return suppressed(found, "an event without weight moves nobody")
        return found


def _layer(name: str) -> str:
    begin = name.partition(".")[0]
    return _LAYERS.get(begin, begin)


def _pcie_rule(told: PcieLine, gpu: bool) -> str:
    """What one line says by itself; "" where it only adds to another one."""
    if told.severity == "corrected":
        return "pcie.corrected"
    if told.says in ("recovered", "detail"):
        return ""
    broken = told.says in ("failed", "unrecoverable")
    if gpu and (broken or told.severity == "fatal"):
        return "pcie.uncorrected_gpu"
    if broken:
        return "pcie.uncorrected_failed"
    # Most devices recover from a transaction that was lost; that they did not is told, and counters count.
    return "pcie.uncorrected" if gpu or told.severity == "fatal" else ""
