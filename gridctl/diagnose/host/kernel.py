"""Read kernel logs: strip prefixes, dispatch each line to its collector, and detect reboots."""

from collections.abc import Iterator, Sequence

from gridagent.signals.amd import amd_event
from gridagent.signals.host import host_event, log_gap
from gridagent.signals.lines import KernelLine, unwrap
from gridagent.signals.nvidia import Event, KernelParser
from gridagent.signals.nvlink import switch_error
from gridagent.signals.pcie import pcie_line
from gridctl.diagnose.gpu.amd import Amd
from gridctl.diagnose.gpu.episodes import Incidents, is_lost
from gridctl.diagnose.gpu.sxid import Switches
from gridctl.diagnose.host.machine import Machine
from gridctl.diagnose.host.pcie import Pcie
from gridctl.diagnose.input.timestamps import When
from gridctl.model.diagnosis import Diagnosis
from gridctl.rules.classify import by_rule, by_site, classify_event
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy

#: Lines without any of these are skipped: this test is cheaper than unwrapping the line.
WORDS = (
    "NVRM", "fallen off", "installed in", "nvswitch", "AER: ", "PCIe Bus Error", "] error status", ":   [",
    ":    [", "DPC: ", "pciehp", "EDAC ", " temperature", "blocked for more", "power on the PCIe slot",
    "Kernel panic", "soft lockup", "hard LOCKUP",
    "mlx5_core", "Link is ", "Link down", "Link up", "nfs: server", "Lustre", "detected NVSwitch",
    "ut of memory", "nvme", ", dev ", "filesystem", "forced readonly", "amdgpu", "[drm] VRAM",
    "Linux version", "-- Boot ", "-- Reboot ", "messages lost", "imjournal", "imuxsock",
)  # fmt: skip
_LOG_DAEMONS = ("systemd-journald", "rsyslogd")
_HOSTS_MAX = 4096
_GPUS_MAX = 65_536
#: Lines of one boot are out of order by less than this.
_BACK_S = 60.0


class KernelLogs:
    """Collect the lines of all kernel logs in the input; diagnoses are produced at the end."""

    def __init__(self, policy: DetectPolicy) -> None:
        window_s = policy.thresholds.chain.window_s
        self._policy = policy
        self._parsers: dict[str, KernelParser] = {}
        self._uptimes: dict[str, float] = {}  #: node -> the last uptime in its syslog
        self.incidents = Incidents(policy)
        self.pcie = Pcie(window_s)
        self.switches = Switches(window_s)
        self.amd = Amd()
        self.machine = Machine(window_s)
        self.lines = 0  #: kernel lines that were read

    def feed(
        self, line: str, host: str = "", t_unix_s: float | None = None, words: Sequence[str] = WORDS
    ) -> bool:
        """Process one line in any known log format; return False if it is not a relevant kernel line.

        `host` and `t_unix_s` come from the enclosing record; `words` are the keywords that may be in it.
        """
        for word in words:
            if word in line:
                break
        else:
            return False
        record = unwrap(line)
        if not record.kernel:
            if record.program in _LOG_DAEMONS and (gap := log_gap(record.message)):
                self.machine.take(record.host or host, When.of(record, t_unix_s), gap, record.message)
                return True
            return False
        if record.host and record.uptime_s is not None:
            if record.uptime_s < self._uptimes.get(record.host, 0.0) - _BACK_S:
                self._reboot(record.host)  # uptime goes back at boots only
            if record.host in self._uptimes or len(self._uptimes) < _HOSTS_MAX:
                self._uptimes[record.host] = record.uptime_s
        taken = False
        for part in record.message.split("\n"):
            taken |= self._take(record.host or host, When.of(record, t_unix_s), part, record)
        self.lines += taken
        return taken

    def _take(self, host: str, when: When, message: str, record: KernelLine) -> bool:
        if message.startswith("NVRM: ") and self._driver(host, when, message, record.repeats):
            return True
        if "vswitch" in message[:80].lower() and (error := switch_error(message)):
            self.switches.take(host, when, error, message)
        elif message.startswith(("amdgpu ", "[drm")) and (amd := amd_event(message)):
            self.amd.take(host, amd, message)
        elif event := host_event(message):
            if event.says == "boot":
                self._reboot(host)
            else:
                self.machine.take(host, when, event, message)
        elif pcie := pcie_line(message):
            uncorrected = pcie.severity in ("nonfatal", "fatal") or pcie.says == "unrecoverable"
            lost = uncorrected and self.incidents.recently_lost(host, "", when)
            self.pcie.take(host, when, pcie, message, lost)
        else:
            return self._driver(host, when, message, record.repeats)
        return True

    def _driver(self, host: str, when: When, message: str, repeats: int) -> bool:
        if host not in self._parsers:
            if len(self._parsers) >= _HOSTS_MAX:
                return False
            self._parsers[host] = KernelParser()
        events = self._parsers[host].parse_message(message)
        for event in events:
            self.event(host, when, event, message, repeats)
        return bool(events)

    def event(self, host: str, when: When, event: Event, message: str, lines: int = 1) -> None:
        """Process a GPU driver event, from the log or from another source."""
        cause = None
        if event.pci and len(self.pcie.gpus) < _GPUS_MAX:
            self.pcie.gpus.add(event.pci[:-2])
        if is_lost(event) and (link := self.pcie.failed_before(host, event.pci, when)):
            meaning = classify_event(self._policy, event)
            more = link[0][:120]
            cause = by_rule(hardware().rules["gpu_lost.pcie_first"], meaning.xid if meaning else None, more)
            cause = by_site(self._policy, 79, cause)
        self.incidents.feed(host, when, event, message, lines, cause)

    def _reboot(self, host: str) -> None:
        self.incidents.reboot(host)
        for collector in (self.pcie, self.switches, self.amd, self.machine):
            collector.reboot(host)
        self._parsers.pop(host, None)

    def host_diagnoses(self, suspect: str) -> Iterator[Diagnosis]:
        """Yield the switch, AMD, PCIe and host diagnoses. `suspect`: see `Switches.findings`."""
        yield from self.switches.findings(suspect)
        yield from self.amd.findings()
        yield from self.pcie.findings()
        yield from self.machine.findings()
