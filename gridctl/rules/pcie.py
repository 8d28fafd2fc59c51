"""Classify the kernel's PCIe error lines, for both the watchdog and `diagnose`."""

from gridagent.common.signals.pcie import PcieLine

_PORTS_MAX = 1024


class ErrorSources:
    """Attribute lines to devices: a port logs the errors, and the recovery, of the devices below it."""

    def __init__(self) -> None:
        self._sources: dict[tuple[str, str], str] = {}  #: (host, port) -> the device that it last reported

    def device_of(self, line: PcieLine, host: str = "") -> str:
        """Return the address of the device that a line is about."""
        port = host, line.pci
        if line.says == "report":
            if port in self._sources or (line.source != line.pci and len(self._sources) < _PORTS_MAX):
                self._sources[port] = line.source
            return line.source
        return self._sources.get(port, line.pci) if line.says in ("failed", "recovered") else line.pci

    def is_port(self, pci: str, host: str = "") -> bool:
        """Return whether the device at this address has reported another one's error."""
        return (host, pci) in self._sources


def uncorrected_rule(*, gpu: bool, outcome: str, serious: bool) -> str:
    """Return the rule for an uncorrected error, or "" if it is not worth a finding yet.

    Args:
        gpu: the device is a GPU.
        outcome: of the kernel's recovery: "recovered", "failed", "unrecoverable", or "" if none was logged.
        serious: the error is fatal, or the log has ended, so that no recovery can follow.
    """
    if outcome == "recovered":
        return "pcie.recovered"
    if gpu and (outcome or serious):
        return "pcie.uncorrected_gpu"
    if outcome:
        return "pcie.uncorrected_failed"
    # Most devices recover from a lost transaction; a failed recovery is logged, and counters track the rest.
    return "pcie.uncorrected" if gpu or serious else ""


def line_rule(line: PcieLine, *, gpu: bool) -> str:
    """Return the rule for a line as it arrives; "" if it only adds to another line."""
    if line.severity == "corrected":
        return "pcie.corrected"
    if line.says in ("recovered", "detail"):
        return ""
    outcome = line.says if line.says in ("failed", "unrecoverable") else ""
    return uncorrected_rule(gpu=gpu, outcome=outcome, serious=line.severity == "fatal")
