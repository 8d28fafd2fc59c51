"""The last minutes of one node's readings, and its Xids. Kept by its agent, and by a replay. No I/O."""

import math
import re
from array import array
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from gridagent.common.signals.nvidia import KernelParser, Xid, canonical_pci
from gridagent.common.signals.values import number
from gridagent.wire import DeviceReadings, DeviceReport, XidCount

EVERY_S, KEPT = 5.0, 120
#: Sources report at least once a minute, so a reading holds this long and is then unknown.
HOLDS_S = 90.0
XIDS_MAX, LINES_MAX, METRICS_MAX = 100, 5, 256
#: The series `errors` is the rise of these.
ERROR_COUNTERS = (
    "ecc_sbe_total", "ecc_dbe_total", "pcie_replay_total", "nvlink_crc_total", "nvlink_replay_total",
    "nvlink_recovery_total", "edac_ce_total", "edac_ue_total",
)  # fmt: skip
_GPU_SERIES = ("temp_c", "power_w", "util_pct", "mem_used_mib", "processes")
_HOST_SERIES = ("load1", "mem_avail_mib", "disk_free_mib")
_DEVICE = re.compile(r"node|gpu:(0|[1-9][0-9]?)")
_TEXT_CHARS_MAX = 1024


class _Device:
    """A sample only replaces the latest values; they are packed once in `EVERY_S`, in 3 kB altogether."""

    def __init__(self, series: tuple[str, ...], t_s: float) -> None:
        self.about: dict[str, str] = {}
        self.slot = int(t_s // EVERY_S)
        self._series = series
        self._values: dict[str, Any] = {}
        self._read_s: dict[str, float] = {}
        self._counters: dict[str, float] = {}
        self._errors = 0.0  # in the open slot
        self._packed = array("f")

    def take(self, values: Mapping[str, Any], t_s: float) -> None:
        if (slot := int(t_s // EVERY_S)) > self.slot:
            self._packed, self.slot, self._errors = self._until(slot), slot, 0.0
        for name in ERROR_COUNTERS:
            raw = values.get(name)
            if raw != self._counters.get(name) and (count := number(raw)) is not None:
                self._errors += max(0.0, count - self._counters.get(name, count))  # a reset is no error
                self._counters[name] = count
        if len(self._values) > METRICS_MAX:
            self._values, self._read_s = {}, {}
        self._values.update(values)
        self._read_s.update(dict.fromkeys(values, t_s))

    def readings(self, now_s: float) -> DeviceReadings:
        names, packed = (*self._series, "errors"), self._until(int(now_s // EVERY_S) + 1)
        entries = [round(value, 2) if math.isfinite(value) else None for value in packed]
        return DeviceReadings(
            about=dict(self.about),
            values={name: v for name in self._values if not math.isnan(v := self._value(name, now_s))},
            past={name: entries[at :: len(names)] for at, name in enumerate(names)},
        )

    def _value(self, name: str, t_s: float) -> float:
        value = number(self._values.get(name))
        return math.nan if value is None or t_s - self._read_s[name] > HOLDS_S else value

    def _until(self, end: int) -> "array[float]":
        """Return the entries of the slots before `end`."""
        added = array("f")
        for slot in range(max(self.slot, end - KEPT), end):
            added.extend([self._value(name, slot * EVERY_S) for name in self._series])
            counted = any(not math.isnan(self._value(name, slot * EVERY_S)) for name in self._counters)
            errors = self._errors if slot == self.slot else 0.0
            added.append(errors if counted or errors else math.nan)
        return (self._packed + added)[-KEPT * (len(self._series) + 1) :]


class RecentDevices:
    """Takes the records of one node."""

    def __init__(self) -> None:
        self._devices: dict[str, _Device] = {}
        self._xids: dict[tuple[str, int], XidCount] = {}  # by address and number, the newest last

    def take(self, kind: str, v: Mapping[str, Any], t_unix_s: float) -> None:
        """Take a record of any kind."""
        if kind == "sample":
            self._sample(v, t_unix_s)
        elif kind == "log" and isinstance(line := v.get("line"), str) and "Xid" in line:
            for event in KernelParser().feed(line):
                if isinstance(event, Xid):
                    self._xid(event, line[:_TEXT_CHARS_MAX], t_unix_s)

    def report(self, now_unix_s: float) -> DeviceReport:
        """Return everything but the processes."""
        addresses = {name: canonical_pci(kept.about.get("pci", "")) for name, kept in self._devices.items()}
        named = {f"pci:{pci}": name for name, pci in addresses.items() if pci}
        return DeviceReport(
            every_s=EVERY_S,
            devices={name: device.readings(now_unix_s) for name, device in self._devices.items()},
            xids=[replace(x, device=named.get(x.device, x.device)) for x in reversed(self._xids.values())],
        )

    def _sample(self, v: Mapping[str, Any], t_s: float) -> None:
        name, values = v.get("device"), v.get("v")
        if not isinstance(name, str) or not isinstance(values, dict):
            return
        device = self._devices.get(name)
        if device is None or t_s < (device.slot - 1) * EVERY_S:  # new, or the clock was set back
            if not _DEVICE.fullmatch(name):
                return
            device = self._devices[name] = _Device(_HOST_SERIES if name == "node" else _GPU_SERIES, t_s)
        device.take(values, t_s)
        for key in ("pci", "uuid", "serial", "model"):
            if (text := v.get(key)) and isinstance(text, str):
                device.about[key] = text[:_TEXT_CHARS_MAX]

    def _xid(self, event: Xid, line: str, t_s: float) -> None:
        seen = self._xids.pop((event.pci, event.xid), None) or XidCount(
            device=f"pci:{event.pci}", xid=event.xid, count=0, first_unix_s=t_s, last_unix_s=t_s
        )
        lines = [*seen.lines, line][-LINES_MAX:]
        self._xids[event.pci, event.xid] = replace(seen, count=seen.count + 1, last_unix_s=t_s, lines=lines)
        if len(self._xids) > XIDS_MAX:
            del self._xids[next(iter(self._xids))]
