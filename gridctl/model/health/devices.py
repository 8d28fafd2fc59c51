"""A node's GPUs and host in detail, as the console and `gridctl gpus` show them."""

from collections.abc import Sequence

import msgspec

from gridagent.wire import DeviceReadings, DeviceReport, XidCount
from gridctl.model.health.findings import Finding

#: NVML's clock event bits that slow a busy GPU.
_THROTTLES = {0x04: "power cap", 0x08: "hardware", 0x20: "heat", 0x40: "heat (hardware)", 0x80: "power brake"}


class NodeDevices(msgspec.Struct, frozen=True, kw_only=True):
    """The body of the controller's GET /v1/devices/NODE."""

    node: str
    gpus: int = 0  #: how many it should have
    report: DeviceReport = DeviceReport()
    problem: str = ""  #: why the agent gave no report; then there is no past and no list of processes

    def gpu_numbers(self) -> list[int]:
        """Return the numbers of the GPUs that are expected or were read."""
        read = (name.removeprefix("gpu:") for name in self.report.devices)
        return sorted({*range(self.gpus), *(int(text) for text in read if text.isdecimal())})

    def readings(self, device: str) -> DeviceReadings:
        """Return a device's readings, which are empty if nothing reads it."""
        return self.report.devices.get(device, DeviceReadings())

    def xids(self, device: str) -> list[XidCount]:
        """Return a device's Xids, newest first."""
        return [seen for seen in self.report.xids if seen.device == device]


def with_found_xids(report: DeviceReport, findings: Sequence[Finding]) -> DeviceReport:
    """Add the Xids that only findings remember, as after a restart of the agent."""
    xids = {(seen.device, seen.xid): seen for seen in report.xids}
    for f in findings:
        if f.xid is not None and not {(f.device, f.xid), (f"pci:{f.pci}", f.xid)} & xids.keys():
            xids[f.device, f.xid] = XidCount(
                device=f.device,
                xid=f.xid,
                count=1,
                first_unix_s=f.t_unix_s,
                last_unix_s=f.t_unix_s,
                lines=f.raw,
            )
    return msgspec.structs.replace(report, xids=list(xids.values()))


def recent_errors(readings: DeviceReadings) -> float | None:
    """Return how many errors were counted in the recent past; None if no counter was read."""
    known = [count for count in readings.past.get("errors", ()) if count is not None]
    return sum(known) if known else None


def throttled_by(readings: DeviceReadings) -> list[str]:
    """Return what slows a GPU's clocks."""
    return [text for bit, text in _THROTTLES.items() if int(readings.values.get("throttle", 0)) & bit]
