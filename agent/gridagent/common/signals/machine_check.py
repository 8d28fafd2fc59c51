"""Parse hardware errors that the CPU or the firmware reports: machine checks, APEI records, poisoned pages.

Forms as printed by the Linux kernel (arch/x86/kernel/cpu/mce/core.c, drivers/edac/mce_amd.c,
drivers/firmware/efi/cper.c, mm/memory-failure.c). The bits of a bank's status are in Intel's Software
Developer's Manual, volume 3B, "Machine-Check Architecture".
"""

import re

from gridagent.common.signals.host import HostEvent
from gridagent.common.signals.pcie import PcieLine

#: Whatever the "recovery action" of a poisoned page was, its content is gone.
_POISONED = re.compile(
    r"mce: Uncorrected hardware memory error|mce: (?:\[Hardware Error\]: )?Memory error not recovered"
    r"|(?:Memory failure:|MCE) 0x[0-9a-f]{1,16}: (?!unpoison)"
    r"|MCE: Killing .{1,48} due to hardware memory corruption"
)
_RECORD = re.compile(r"(?:mce: |\{[0-9]{1,10}\} ?)?\[Hardware Error\]: {1,8}")
_BANK = re.compile(
    r"CPU [0-9]{1,5}: Machine Check(?: Exception| Event)?: {1,16}[0-9a-f]{1,16} Bank [0-9]{1,3}: "
    r"(?P<status>[0-9a-f]{16})"
)
_UNCORRECTED_BIT, _POISON_CODES = 1 << 61, (0x134, 0x150, 0x17A)
_SEVERITY = re.compile(
    r"(?:event severity|Error [0-9]{1,3}, type): (?P<apei>\w{1,16})"
    r"|(?P<amd>Corrected|Uncorrected|Deferred|System Fatal)(?: error|, software)"
)
_SEVERITIES = {
    "corrected": "corrected",
    "recoverable": "nonfatal",
    "uncorrected": "nonfatal",
    "deferred": "nonfatal",
    "fatal": "fatal",
    "system fatal": "fatal",
}
_MEMORY = re.compile(r"section_type: memory error|Unified Memory Controller Ext|MC4 Error .{0,20}DRAM ECC")
_PROCESSOR = re.compile(r"section_type: (?:general|IA32/X64|ARM) processor error")
_DEVICE = re.compile(r"device_id: (?P<pci>[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7])")
#: The unit of memory errors whose module is not named.
UNNAMED = "memory"


class ErrorRecords:
    """Parses the error records of one node. A record gives its severity some lines before its subject."""

    def __init__(self) -> None:
        self._severity = ""
        self._part = ""  #: the label of the part on the board

    def parse(self, message: str) -> HostEvent | PcieLine | None:
        """Return the event that a kernel message completes, if any."""
        if _POISONED.match(message):
            return HostEvent(says="ue", unit=UNNAMED)
        head = _RECORD.match(message)
        if head is None:
            return None
        rest = message[head.end() : head.end() + 200]
        if match := _BANK.match(rest):
            return _bank(int(match["status"], 16))
        if match := _SEVERITY.match(rest):
            self._severity, self._part = _SEVERITIES.get((match["apei"] or match["amd"]).lower(), ""), ""
        elif rest.startswith("fru_text: "):
            self._part = rest.removeprefix("fru_text: ").strip()
        elif self._severity:
            return self._subject(rest)
        return None

    def _subject(self, rest: str) -> HostEvent | PcieLine | None:
        severity = self._severity
        found: HostEvent | PcieLine
        if _MEMORY.match(rest):
            found = HostEvent(says="ce" if severity == "corrected" else "ue", unit=self._part or UNNAMED)
        elif _PROCESSOR.match(rest) and severity != "corrected":
            found = HostEvent(says="machine_check")
        elif match := _DEVICE.match(rest):
            found = PcieLine(pci=match["pci"], driver="", says="error", severity=severity)
        else:
            return None
        self._severity = ""
        return found


def _bank(status: int) -> HostEvent | None:
    code = status & 0xEFFF  # bit 12 only says that reports are filtered
    memory = code & 0xFF80 == 0x80
    if status & _UNCORRECTED_BIT:
        lost_data = memory or code in _POISON_CODES
        return HostEvent(says="ue", unit=UNNAMED) if lost_data else HostEvent(says="machine_check")
    return HostEvent(says="ce", unit=UNNAMED) if memory else None
