"""Read kernel logs: strip prefixes, dispatch each line to its collector, and detect reboots."""

from collections import deque
from collections.abc import Iterator, Sequence

from gridagent.common.plural import plural
from gridagent.common.signals import host_parser
from gridagent.common.signals.amd import amd_event
from gridagent.common.signals.host import HostEvent, log_gap
from gridagent.common.signals.nvidia import Event, KernelParser
from gridagent.common.signals.nvlink import switch_error
from gridagent.common.signals.pcie import PcieLine
from gridctl.diagnose.gpu.amd import Amd
from gridctl.diagnose.gpu.episodes import Incidents, is_lost
from gridctl.diagnose.gpu.sxid import Switches
from gridctl.diagnose.host import notices
from gridctl.diagnose.host.machine import Machine
from gridctl.diagnose.host.pcie import Pcie
from gridctl.diagnose.host.unknown import sounds_like_fault, subject_of
from gridctl.diagnose.host.wrappers import unwrap_pasted
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.prefilter import form_of
from gridctl.diagnose.input.text import understood
from gridctl.diagnose.input.timestamps import When
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.classify import by_rule, by_site, classify_event
from gridctl.rules.diagnosis import diagnosis_for_rule
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy

#: Words of the lines that drivers print around a fault, besides those that the parsers search for.
_AFTERMATH_WORDS = (
    "print_health_info", "wait_func", "mlx5_health", "mlx5_crdump", "mlx5_handle_bad_state", "mlx5_pci_",
    "mlx5_error_sw_reset", "mlx5_wait_for", "cmd_work_handler", "Buffer I/O error", "EXT4-fs error",
    "change power state", "nvidia-modeset", "nvidia-uvm", "nvidia-nvlink", "Log I/O Error", "metadata I/O",
    ": I/O Cmd", "failing I/O", "md/raid", "Sense Key", "Add. Sense", "rejecting I/O", "Device offlined",
    "BTRFS ", "capacity change", "nvidia: probe of",
)  # fmt: skip
_AMD_QUEUE = ("qcm fence wait", "The cp might be")
#: Lines without any of these are skipped: this test is cheaper than unwrapping the line.
WORDS = (
    "NVRM", "fallen off", "installed in", "nvswitch", "detected NVSwitch", "amdgpu", "[drm] VRAM",
    *host_parser.WORDS, *_AFTERMATH_WORDS, *notices.WORDS, "] error status", ":   [", ":    [",
    *_AMD_QUEUE,
    "Kernel panic", "soft lockup", "hard LOCKUP",
    "Link is ", "Link down", "Link up", "Link DOWN", "Link ACTIVE", "Port module event", "firmware version: ",
    "Linux version", "BOOT_IMAGE=", "-- Boot ", "-- Reboot ", "messages lost", "imjournal", "imuxsock",
)  # fmt: skip
_LOG_DAEMONS = ("systemd-journald", "rsyslogd")
_HOSTS_MAX = 4096
_GPUS_MAX = 65_536
#: Lines of one boot are out of order by less than this.
_BACK_S = 60.0
_UNKNOWN_MAX = 4096
#: Host event -> the subject of the lines that come with it, and whether its device is out of service.
_AFTERMATH = {
    "ce": ("memory", False),
    "ue": ("memory", True),
    "machine_check": ("memory", True),
    "nic_dead": ("adapter", True),
    "drive_error": ("drive", False),
    "drive_lost": ("drive", True),
    **dict.fromkeys(("hung_driver", "reset_required", "fabric_out_of_sync", "rx_detect"), ("nvidia", True)),
    **dict.fromkeys(("hung", "lockup", "panic", "oom"), ("trace", False)),
    "api_mismatch": ("nvidia", False),
    "files_away": ("files", True),
}
_AMD_PASSING = ("page_fault", "corrected")
#: A driver prints what it knows about one error within this time.
_TOGETHER_S = 5.0
_BEFORE_MAX = 128


class _Boot:
    """What is remembered between the lines of one node, until it reboots."""

    def __init__(self) -> None:
        self.driver = KernelParser()
        self.host = host_parser.HostParser()
        self.aftermath = Aftermath()


class KernelLogs:
    """Collect the lines of all kernel logs in the input; diagnoses are produced at the end."""

    def __init__(self, policy: DetectPolicy) -> None:
        window_s = policy.thresholds.chain.window_s
        self._policy = policy
        self._boots: dict[str, _Boot] = {}
        self._uptimes: dict[str, float] = {}  #: node -> the last uptime in its syslog
        #: Form -> line: unknown errors inside JSON records. Those of plain text are found by `unread`.
        self._unknown: dict[str, str] = {}
        self.incidents = Incidents(policy)
        self.pcie = Pcie(window_s)
        self.switches = Switches(window_s)
        self.amd = Amd()
        self.machine = Machine(window_s)
        self.notices = notices.Notices()
        self.lines = 0  #: kernel lines that were read

    def feed(
        self, line: str, host: str = "", t_unix_s: float | None = None, words: Sequence[str] = WORDS
    ) -> bool:
        """Process one line in any known log format; return False if it is not a relevant kernel line.

        `host` and `t_unix_s` come from the enclosing record; `words` are the keywords that may be in it.
        """
        for word in words:
            if word in line:
                if self._feed(line, host, t_unix_s):
                    return True
                break
        if not isinstance(line, Line) and len(self._unknown) < _UNKNOWN_MAX and sounds_like_fault(line):
            self._unknown.setdefault(form_of(line), line)
        return False

    def _feed(self, line: str, host: str, t_unix_s: float | None) -> bool:
        record = unwrap_pasted(line)
        host, when = record.host or host, When.of(record, t_unix_s)
        if not record.kernel:
            if record.program in _LOG_DAEMONS and (gap := log_gap(record.message)):
                self.machine.take(host, when, gap, record.message)
                return True
            return False
        if record.host and record.uptime_s is not None:
            if record.uptime_s < self._uptimes.get(record.host, 0.0) - _BACK_S:
                self._reboot(record.host, When())  # uptime goes back at boots only
            if record.host in self._uptimes or len(self._uptimes) < _HOSTS_MAX:
                self._uptimes[record.host] = record.uptime_s
        taken = False
        for part in record.message.split("\n"):
            boot = self._boot(host)
            taken |= self._take(boot, host, when, part, record.repeats) or boot.aftermath.explains(
                part, when, line
            )
        self.lines += taken
        return taken

    def _boot(self, host: str) -> _Boot:
        if host not in self._boots and len(self._boots) < _HOSTS_MAX:
            self._boots[host] = _Boot()
        return self._boots.get(host) or _Boot()

    def _take(self, boot: _Boot, host: str, when: When, message: str, repeats: int) -> bool:
        driver = message.startswith("NVRM: ")
        if driver and self._driver(boot, host, when, message, repeats):
            return True
        if "vswitch" in message[:80].lower() and (error := switch_error(message)):
            self.switches.take(host, when, error, message)
            self._fault(host, "nvidia", when, lasting=bool(error.fatal))
        elif message.startswith(("amdgpu", "[drm", *_AMD_QUEUE)) and (amd := amd_event(message)):
            self.amd.take(host, amd, message)
            if amd.says not in ("reset", "memory_lost"):  # these do not name their cause
                self._fault(host, "amd", when, lasting=amd.says not in _AMD_PASSING)
            else:
                self._notice(host, when, message)
        elif events := boot.host.parse(message):
            for event in events:
                if isinstance(event, PcieLine):
                    self._pcie(host, when, event, message)
                else:
                    self._host(host, when, event, message)
        else:
            taken = not driver and self._driver(boot, host, when, message, repeats)
            return taken or self._notice(host, when, message)
        return True

    def _notice(self, host: str, when: When, message: str) -> bool:
        subject = self.notices.take(host, message)
        if subject:
            self._fault(host, subject, when, lasting=False)
        return subject is not None

    def _host(self, host: str, when: When, event: HostEvent, message: str) -> None:
        if event.says == "boot":
            self._reboot(host, when)
            return
        self.machine.take(host, when, event, message)
        if event.says in _AFTERMATH:
            subject, lasting = _AFTERMATH[event.says]
            self._fault(host, subject, when, lasting=lasting)

    def _pcie(self, host: str, when: When, line: PcieLine, message: str) -> None:
        uncorrected = line.severity in ("nonfatal", "fatal") or line.says == "unrecoverable"
        self.pcie.take(
            host, when, line, message, uncorrected and self.incidents.recently_lost(host, "", when)
        )
        if line.severity:  # a line without a driver is from the firmware's error record
            self._fault(host, "pcie" if line.driver else "memory", when, lasting=False)

    def _driver(self, boot: _Boot, host: str, when: When, message: str, repeats: int) -> bool:
        events = boot.driver.parse_message(message)
        for event in events:
            self.event(host, when, event, message, repeats)
        return bool(events)

    def _fault(self, host: str, subject: str, when: When, *, lasting: bool) -> None:
        for line in self._boot(host).aftermath.fault(subject, when, lasting=lasting):
            self._unknown.pop(form_of(line), None)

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
        meaning = self.incidents.feed(host, when, event, message, lines, cause)
        if meaning is not None and meaning.severity != "info" and meaning.fault != "app":
            self._fault(host, "nvidia", when, lasting=meaning.severity != "warning")

    def _reboot(self, host: str, when: When) -> None:
        self.incidents.reboot(host)
        for collector in (self.pcie, self.switches, self.amd, self.notices):
            collector.reboot(host)
        self.machine.reboot(host, when)
        self._boots.pop(host, None)

    def close(self) -> None:
        """End the input: a call trace or an incident may still be open."""
        for host, boot in self._boots.items():
            for event in boot.host.end():
                self._host(host, When(), event, "")
        self.incidents.close()

    def host_diagnoses(self, suspect: str) -> Iterator[Diagnosis]:
        """Yield the switch, AMD, PCIe and host diagnoses. `suspect`: see `Switches.findings`."""
        yield from self.switches.findings(suspect)
        yield from self.amd.findings()
        yield from self.pcie.findings()
        yield from self.machine.findings(
            {n for n, boot in self._boots.items() if boot.aftermath.has_lost_gpu}
        )
        if lines := list(self._unknown.values()):
            what = f"{plural(len(lines), 'kernel message')} in JSON records not understood"
            yield diagnosis_for_rule("reading.unknown-errors", [what, *lines[:4]], event_count=len(lines))


class Aftermath:
    """Finds the traces, dumps and follow-up errors of one node's faults, by `unknown.subject_of`."""

    def __init__(self) -> None:
        self._faults: dict[str, When] = {}
        self._lasting: set[str] = set()
        self._before: deque[tuple[str, When, str]] = deque(maxlen=_BEFORE_MAX)

    def fault(self, subject: str, when: When, *, lasting: bool) -> list[str]:
        """Record a fault, and return the lines just before that it explains.

        A `lasting` one takes its device out of service, and explains all that its driver says afterwards.
        """
        self._faults[subject] = self._faults["trace"] = when
        if lasting:
            self._lasting.add(subject)
        if not self._before:
            return []
        near = [entry for entry in self._before if when.within(_TOGETHER_S, entry[1])]
        own = [line for about, _, line in near if about in (subject, "trace")]
        self._before = deque((entry for entry in near if entry[0] not in (subject, "trace")), _BEFORE_MAX)
        understood(*own)
        return own

    def explains(self, message: str, when: When, line: str) -> bool:
        """Return whether a message belongs to a fault. If not, a later one may still claim `line`."""
        subject = subject_of(message)
        if subject in self._lasting or (subject == "trace" and self.has_lost_gpu):
            return True
        if subject in self._faults and when.within(_TOGETHER_S, self._faults[subject]):
            return True
        if subject:
            self._before.append((subject, when, line))
        return False

    @property
    def has_lost_gpu(self) -> bool:
        """Whether a GPU is out of service, which explains why tasks hang."""
        return not self._lasting.isdisjoint(("nvidia", "amd"))
