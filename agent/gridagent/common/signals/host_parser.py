"""Parse one node's kernel messages about the host, including those that span several lines."""

import re

from gridagent.common.signals.host import HostEvent, host_event
from gridagent.common.signals.machine_check import ErrorRecords
from gridagent.common.signals.pcie import PcieLine, pcie_line
from gridagent.common.signals.stacks import Trace

#: Every message that `HostParser` needs has one of these, except those about ports and boots. They are
#: specific, because most lines of a NIC's or a drive's driver are routine.
WORDS = (
    "AER: ", "PCIe Bus Error", "DPC: ", "pciehp", "EDAC ", " temperature", "High Temperature",
    "for more than", "+0x", "</TASK>", " Comm: ", "Hardware Error]", "Memory failure: ", "MCE 0x",
    "hardware memory", "Memory error not", "power on the PCIe slot", "health compromised", "Health issue",
    "synd 0x", "health recovery", "poll_health", "ut of memory", "nvme nvme", " error, dev ",
    "Disk failure on", "Remounting filesystem", "hutting down filesystem", "forced readonly",
    "SCSI removable disk", "Medium not present", "NV_ERR_", "Rx Detect", "RxDetLinkMask", "API mismatch",
    "nfs: server", "Lustre",
)  # fmt: skip
#: The virtual media of a BMC are removable SCSI disks, and fail every read while nothing is attached.
_REMOVABLE = re.compile(
    r"sd [0-9:]{7,24} \[(?P<drive>sd[a-z]{1,3})\] "
    r"(?:Attached SCSI removable disk|.{0,40}Add\. Sense: Medium not present)"
)
_REMOVABLE_MAX = 64


class HostParser:
    """Parses messages in their order. A hung task is reported twice: see `HostEvent`."""

    def __init__(self) -> None:
        self._records = ErrorRecords()
        self._trace: Trace | None = None
        self._removable: set[str] = set()

    def parse(self, message: str) -> list[HostEvent | PcieLine]:
        """Return the events of an unwrapped kernel message."""
        event = pcie_line(message) or host_event(message) or self._records.parse(message)
        if event is None:
            if self._trace is not None:
                self._trace.feed(message)
                return [*self.end()] if self._trace.done else []
            if (match := _REMOVABLE.match(message)) and len(self._removable) < _REMOVABLE_MAX:
                self._removable.add(match["drive"])
            return []
        if isinstance(event, PcieLine):
            return [event]
        if event.says.startswith("drive_") and event.unit.rstrip("0123456789") in self._removable:
            return [HostEvent(says="no_drive", unit=event.unit)]
        ended = self.end() if event.says in ("hung", "lockup", "panic") else []
        if event.says == "hung":
            self._trace = Trace(event.unit, message)
        return [*ended, event]

    def end(self) -> list[HostEvent]:
        """Return where the last hung task waits, as far as its trace was read."""
        trace, self._trace = self._trace, None
        if trace is None:
            return []
        seen = f"{trace.heading} {trace.frame}".strip()
        return [HostEvent(says=f"hung_{trace.place or 'untraced'}", unit=trace.task, mark=seen)]
