"""Read one GPU through AMD SMI. Only the child process does this: any call here may hang forever.

An unsupported, forbidden or unknown value is None: some calls raise for it, others return "N/A", all ones, or
(lanes, limits) 0. Any other failure also gives None and is listed in `errors`.

AMD SMI has no status for a GPU that has fallen off the bus. So PCI config space is read first, as the kernel
driver does before it logs "device lost from bus" (amdgpu_device.c): an absent device reads as all ones. A
suspended GPU is skipped, since a query would wake it or count all ones as errors. Names and units follow
ROCm's amdsmi reference (rocm.docs.amd.com/projects/amdsmi), releases 6.3 and 7.0.
"""

import ctypes
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from gridagent.node.telemetry.gpu.worker import PROCESSES_MAX, Answer, Identity, Processes, Value

_Call = Callable[["GpuReader"], tuple[object, ...]]

#: The library's "no value" in its three widths; the 16-bit one only where no real value is as high.
_NONE = ((1 << 32) - 1, (1 << 64) - 1)
_NONE_16 = (1 << 16) - 1
#: The amdsmi_status_t codes that mean "no such value": invalid argument, unsupported, not implemented, no
#: permission, not found, no data, no file.
_NO_SUCH_VALUE = (1, 2, 3, 10, 31, 40, 52)
#: A limit is in W in some releases and in uW in others; their ranges do not overlap.
_LIMIT_W_MAX = 100_000
#: Megatransfers per second and lane, by PCIe generation from 1 (PCI Express Base Specification).
_MTPS = (2500, 5000, 8000, 16000, 32000, 64000)


def _temperature(sensor: str) -> _Call:
    def read(gpu: "GpuReader") -> tuple[object, ...]:
        return (gpu.temperature(sensor, "CURRENT"),)

    return read


def _margin(gpu: "GpuReader") -> tuple[object, ...]:
    """Return the margin to the critical limit, where it throttles (Documentation/gpu/amdgpu/thermal.rst)."""
    now_c, critical_c = gpu.temperature("HOTSPOT", "CURRENT"), gpu.temperature("HOTSPOT", "CRITICAL")
    return (critical_c - now_c if now_c is not None and critical_c else None,)


def _power(gpu: "GpuReader") -> tuple[object, ...]:
    """Return the current or the average power; which one a GPU has depends on its series."""
    info = gpu.smi.amdsmi_get_power_info(gpu.handle)
    known = (
        _number(info[name], *_NONE, _NONE_16) for name in ("current_socket_power", "average_socket_power")
    )
    return (next((value for value in known if value is not None), None),)


def _power_limit(gpu: "GpuReader") -> tuple[object, ...]:
    limit = _number(gpu.smi.amdsmi_get_power_cap_info(gpu.handle)["power_cap"], *_NONE)
    return ((limit / 1e6 if limit > _LIMIT_W_MAX else limit) if limit else None,)


def _clock(kind: str) -> _Call:
    def read(gpu: "GpuReader") -> tuple[object, ...]:
        return (gpu.smi.amdsmi_get_clock_info(gpu.handle, gpu.smi.AmdSmiClkType[kind])["clk"],)

    return read


def _memory(gpu: "GpuReader") -> tuple[object, ...]:
    info = gpu.smi.amdsmi_get_gpu_vram_usage(gpu.handle)
    return info["vram_used"], info["vram_total"] or None


def _link(gpu: "GpuReader") -> tuple[object, ...]:
    """Return the PCIe link's state. If the GPU's metrics table has no replay count, query the driver."""
    info = gpu.smi.amdsmi_get_pcie_info(gpu.handle)
    current, maximum = info["pcie_metric"], info["pcie_static"]
    speeds = current["pcie_speed"], maximum["max_pcie_speed"]
    generations = (_MTPS.index(speed) + 1 if speed in _MTPS else None for speed in speeds)
    replays = current["pcie_replay_count"]
    if _number(replays, *_NONE) is None:
        (replays,) = gpu.query(("pcie_replay_total",), _driver_replays)
    return *generations, current["pcie_width"] or None, maximum["max_pcie_width"] or None, replays


def _driver_replays(gpu: "GpuReader") -> tuple[object, ...]:
    return (gpu.smi.amdsmi_get_gpu_pci_replay_counter(gpu.handle),)


#: Read every interval: metric names of the recording format -> reader.
FAST: dict[tuple[str, ...], _Call] = {
    ("temp_c",): _temperature("HOTSPOT"),
    ("temp_margin_c",): _margin,
    ("mem_temp_c",): _temperature("VRAM"),
    ("power_w",): _power,
    ("power_limit_w",): _power_limit,
    ("sm_clock_mhz",): _clock("GFX"),
    ("mem_clock_mhz",): _clock("MEM"),
    ("util_pct",): lambda gpu: (gpu.smi.amdsmi_get_gpu_activity(gpu.handle)["gfx_activity"],),
    ("mem_used_mib", "mem_total_mib"): _memory,
}
#: Read less often: counted by firmware, or found by scanning every process of the node.
SLOW: dict[tuple[str, ...], _Call] = {
    ("ecc_sbe_total", "ecc_dbe_total"): lambda gpu: gpu.ecc_error_counts(),
    ("retired_pages",): lambda gpu: (len(gpu.smi.amdsmi_get_gpu_bad_page_info(gpu.handle)),),
    ("pcie_gen", "pcie_gen_max", "pcie_width", "pcie_width_max", "pcie_replay_total"): _link,
    ("processes",): lambda gpu: gpu.list_processes(),
}


class GpuReader:
    """Reads one GPU.

    Args:
        smi: The amdsmi module.
        root: The directory that contains /sys.
        lost_s: How long the GPU must be silent on the bus to count as lost; a reset also takes seconds.
    """

    def __init__(self, smi: Any, index: int, handle: Any, root: Path, lost_s: float) -> None:
        self.smi: Any = smi
        self.handle: Any = handle
        self._index, self._devices, self._lost_s = index, root / "sys/bus/pci/devices", lost_s
        self._identity = Identity()
        self._errors: dict[str, str] = {}
        self._processes: Processes = []
        self._counting: set[int] = set()  #: the GPU blocks that have reported error counts before
        self._silent_since_s: float | None = None

    def read(self, *, slow: bool) -> Answer:
        """Read the `FAST` metrics and, with `slow`, the `SLOW` ones too."""
        calls = {**FAST, **SLOW} if slow else FAST
        values: dict[str, Value] = {name: None for group in calls for name in group}
        self._errors = {}
        self._identify("pci", lambda: self.smi.amdsmi_get_gpu_device_bdf(self.handle).lower())
        if self._is_suspended():
            return Answer(self._index, self._identity, values)
        responds = self._responds_on_bus()
        if responds is False:  # the library's values would be wrong, and its calls may be slow
            now_s = time.monotonic()
            self._silent_since_s = now_s if self._silent_since_s is None else self._silent_since_s
            lost = True if now_s - self._silent_since_s >= self._lost_s else None
            return Answer(self._index, self._identity, values, lost=lost)
        self._silent_since_s = None
        if slow:
            self._identify("uuid", lambda: self.smi.amdsmi_get_gpu_device_uuid(self.handle))
            self._identify(
                "serial", lambda: self.smi.amdsmi_get_gpu_board_info(self.handle)["product_serial"]
            )
            self._identify("model", lambda: self.smi.amdsmi_get_gpu_asic_info(self.handle)["market_name"])
        for group, call in calls.items():
            none = (*_NONE, _NONE_16) if group in FAST else _NONE
            values.update(
                zip(group, (_number(value, *none) for value in self.query(group, call)), strict=True)
            )
        lost = None if responds is None else False
        return Answer(self._index, self._identity, values, self._errors, lost, self._processes)

    def list_processes(self) -> tuple[object, ...]:
        """Note the GPU's processes, and return their count."""
        found = self.smi.amdsmi_get_gpu_process_list(self.handle)
        sizes = ((p["pid"], _number(p["memory_usage"]["vram_mem"], *_NONE)) for p in found[:PROCESSES_MAX])
        self._processes = [(pid, None if size is None else int(size) >> 20) for pid, size in sizes]
        return (len(found),)

    def temperature(self, sensor: str, metric: str) -> int | None:
        """Return a temperature in degrees Celsius."""
        kind, which = self.smi.AmdSmiTemperatureType[sensor], self.smi.AmdSmiTemperatureMetric[metric]
        value = self.smi.amdsmi_get_temp_metric(self.handle, kind, which)
        return None if value in (*_NONE, _NONE_16) else value

    def ecc_error_counts(self) -> tuple[object, ...]:
        """Return corrected and uncorrectable errors over all blocks; None while a known block is silent.

        The library's own sum is 0 if nothing counts, and dips while a block is silent.
        """
        enabled = self.smi.amdsmi_get_gpu_ecc_enabled(self.handle)
        counts = {}
        for block in self.smi.AmdSmiGpuBlock:
            if not block & enabled:
                continue
            try:
                counts[int(block)] = self.smi.amdsmi_get_gpu_ecc_count(self.handle, block)
            except self.smi.AmdSmiLibraryException as error:
                if error.get_error_code() not in _NO_SUCH_VALUE:
                    raise
        silent = self._counting - counts.keys()
        self._counting |= counts.keys()
        if silent or not counts:
            return None, None
        kinds = ("correctable_count", "uncorrectable_count")
        return tuple(sum(count[kind] for count in counts.values()) for kind in kinds)

    def _is_suspended(self) -> bool:
        """Return whether the kernel has suspended it (Documentation/ABI/testing/sysfs-devices-power)."""
        try:
            status = (self._devices / self._identity.pci / "power/runtime_status").read_bytes()
        except OSError:
            return False
        return status.strip() == b"suspended"

    def _responds_on_bus(self) -> bool | None:
        """Return whether the GPU responds on the bus, by reading its vendor ID; None if unknown."""
        pci = self._identity.pci
        if not pci or not self._devices.is_dir():
            return None
        try:
            with (self._devices / pci / "config").open("rb", buffering=0) as config:
                return config.read(4) != b"\xff\xff\xff\xff"
        except FileNotFoundError:
            return False
        except OSError:
            return None

    def query(self, group: tuple[str, ...], call: _Call) -> tuple[object, ...]:
        """Return the values of one call, or a None for each if it fails."""
        try:
            return call(self)
        except self.smi.AmdSmiLibraryException as error:
            if error.get_error_code() not in _NO_SUCH_VALUE:
                self._errors[group[0]] = error.get_error_info()
        except (AttributeError, KeyError, TypeError, ctypes.ArgumentError):
            pass  # this release of amdsmi lacks the call or has another signature
        return (None,) * len(group)

    def _identify(self, name: str, fetch: Callable[[], str]) -> None:
        if getattr(self._identity, name):
            return
        try:
            text = fetch()
        except (self.smi.AmdSmiLibraryException, KeyError, ValueError):  # ValueError: undecodable value
            return
        if text != "N/A":
            setattr(self._identity, name, text)


def _number(value: object, *none: int) -> Value:
    return value if isinstance(value, int | float) and value not in none else None
