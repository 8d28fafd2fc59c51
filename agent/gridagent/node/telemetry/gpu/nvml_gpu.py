"""Read one GPU through NVML. Only the child process does this: any call here may hang forever.

An unsupported, forbidden or unknown value is None. Any other driver error ("Unknown Error", "GPU requires
reset") also gives None and is listed in `errors`. A lost GPU has no values.
"""

import ctypes
import itertools
from collections.abc import Callable, Iterator
from typing import Any

from gridagent.common.signals.nvidia import canonical_pci
from gridagent.node.telemetry.counters import Total
from gridagent.node.telemetry.gpu.worker import PROCESSES_MAX, Answer, Identity, Processes, Value

_Call = Callable[[Any, Any], tuple[Value, ...]]

MIB = 1 << 20
#: NVML_NVLINK_MAX_LINKS; a GPU's own count is found by querying link after link.
_LINKS_MAX = 36
_ALL_ONES = ((1 << 32) - 1, (1 << 64) - 1)  # NVML_VALUE_NOT_AVAILABLE in its two widths
#: Names of the members of nvmlValue_t by nvmlValueType_t.
_MEMBERS = ("dVal", "uiVal", "ulVal", "ullVal", "sllVal", "siVal", "usVal")
#: The return codes that mean "no such value": invalid argument, unsupported, no permission, not found,
#: function not found, no data, version, deprecated, not ready.
_NO_SUCH_VALUE = (2, 3, 4, 6, 13, 21, 25, 26, 27)
#: Of these, the ones that say that the driver never has the value.
_UNSUPPORTED = (2, 3, 13)
_LOST = 15  # NVML_ERROR_GPU_IS_LOST


def _field(nvml: Any, handle: Any, field: int | tuple[int, int]) -> Value:
    value = nvml.nvmlDeviceGetFieldValues(handle, [field])[0]
    if value.nvmlReturn:
        raise nvml.NVMLError(value.nvmlReturn)
    return getattr(value.value, _MEMBERS[value.valueType]) if value.valueType < len(_MEMBERS) else None


def _watts(milliwatts: int) -> Value:
    return None if milliwatts in _ALL_ONES else milliwatts / 1000


def _power(nvml: Any, handle: Any) -> tuple[Value, ...]:
    return (_watts(nvml.nvmlDeviceGetPowerUsage(handle)),)


def _power_limit(nvml: Any, handle: Any) -> tuple[Value, ...]:
    return (_watts(nvml.nvmlDeviceGetEnforcedPowerLimit(handle)),)


def _throttle(nvml: Any, handle: Any) -> tuple[Value, ...]:
    try:
        return (nvml.nvmlDeviceGetCurrentClocksEventReasons(handle),)
    except nvml.NVMLError_FunctionNotFound:  # its name before driver 535
        return (nvml.nvmlDeviceGetCurrentClocksThrottleReasons(handle),)


def _memory(nvml: Any, handle: Any) -> tuple[Value, ...]:
    try:
        info = nvml.nvmlDeviceGetMemoryInfo(handle, version=nvml.nvmlMemory_v2)
    except nvml.NVMLError_FunctionNotFound:  # driver before 510: reserved memory counts as used
        info = nvml.nvmlDeviceGetMemoryInfo(handle)
    return tuple(None if size in _ALL_ONES else size // MIB for size in (info.used, info.total))


def _sram(nvml: Any, handle: Any) -> tuple[Value, ...]:
    """Return uncorrectable SRAM errors since boot, and whether the driver's repair threshold is reached."""
    try:
        status = nvml.c_nvmlEccSramErrorStatus_v1_t()
        nvml.nvmlDeviceGetSramEccErrorStatus(handle, ctypes.byref(status))  # else it would pass a copy
    except nvml.NVMLError_FunctionNotFound:  # driver before 535: no threshold
        uncorrected, volatile = nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED, nvml.NVML_VOLATILE_ECC
        location = nvml.NVML_MEMORY_LOCATION_SRAM
        return (nvml.nvmlDeviceGetMemoryErrorCounter(handle, uncorrected, volatile, location), None)
    return (status.volatileUncParity + status.volatileUncSecDed, status.bThresholdExceeded)


def _mig(nvml: Any, handle: Any) -> tuple[Value, ...]:
    return tuple(nvml.nvmlDeviceGetMigMode(handle))


def _retired(nvml: Any, handle: Any) -> tuple[Value, ...]:
    causes = (
        nvml.NVML_PAGE_RETIREMENT_CAUSE_MULTIPLE_SINGLE_BIT_ECC_ERRORS,
        nvml.NVML_PAGE_RETIREMENT_CAUSE_DOUBLE_BIT_ECC_ERROR,
    )
    return (sum(len(nvml.nvmlDeviceGetRetiredPages(handle, cause)) for cause in causes),)


def _dram(nvml: Any, handle: Any) -> tuple[Value, ...]:
    """Return the corrected and uncorrectable DRAM errors since boot."""
    kinds = (nvml.NVML_MEMORY_ERROR_TYPE_CORRECTED, nvml.NVML_MEMORY_ERROR_TYPE_UNCORRECTED)
    volatile, location = nvml.NVML_VOLATILE_ECC, nvml.NVML_MEMORY_LOCATION_DRAM
    return tuple(nvml.nvmlDeviceGetMemoryErrorCounter(handle, kind, volatile, location) for kind in kinds)


def _throttle_seconds(field: int) -> _Call:
    """Return a reader of the total seconds for which clocks were throttled for one reason."""

    def read(nvml: Any, handle: Any) -> tuple[Value, ...]:
        nanoseconds = _field(nvml, handle, field)
        return (None if nanoseconds in (None, *_ALL_ONES) else nanoseconds / 1e9,)

    return read


def _ecc(kind: str) -> _Call:
    def read(nvml: Any, handle: Any) -> tuple[Value, ...]:
        return (nvml.nvmlDeviceGetTotalEccErrors(handle, getattr(nvml, kind), nvml.NVML_VOLATILE_ECC),)

    return read


def _plain(function: str, *arguments: int) -> _Call:
    return lambda nvml, handle: (getattr(nvml, function)(handle, *arguments),)


#: Read every interval: metric names of the recording format -> reader. Numbers are NVML's constants.
FAST: dict[tuple[str, ...], _Call] = {
    ("temp_c",): _plain("nvmlDeviceGetTemperature", 0),
    ("temp_margin_c",): _plain("nvmlDeviceGetMarginTemperature"),
    ("mem_temp_c",): lambda nvml, handle: (_field(nvml, handle, 82),),
    ("power_w",): _power,
    ("power_limit_w",): _power_limit,
    ("sm_clock_mhz",): _plain("nvmlDeviceGetClockInfo", 1),
    ("mem_clock_mhz",): _plain("nvmlDeviceGetClockInfo", 2),
    ("throttle",): _throttle,
    ("util_pct",): lambda nvml, handle: (nvml.nvmlDeviceGetUtilizationRates(handle).gpu,),
    ("mem_used_mib", "mem_total_mib"): _memory,
    ("ecc_sbe_total",): _ecc("NVML_MEMORY_ERROR_TYPE_CORRECTED"),
    ("ecc_dbe_total",): _ecc("NVML_MEMORY_ERROR_TYPE_UNCORRECTED"),
    ("ecc_sram_ue_total", "ecc_sram_threshold"): _sram,
    ("pcie_replay_total",): _plain("nvmlDeviceGetPcieReplayCounter"),
    ("pcie_gen",): _plain("nvmlDeviceGetCurrPcieLinkGeneration"),
    ("pcie_gen_max",): _plain("nvmlDeviceGetMaxPcieLinkGeneration"),
    ("pcie_width",): _plain("nvmlDeviceGetCurrPcieLinkWidth"),
    ("pcie_width_max",): _plain("nvmlDeviceGetMaxPcieLinkWidth"),
    ("recovery_action",): lambda nvml, handle: (_field(nvml, handle, 230),),
    ("mig_mode", "mig_mode_pending"): _mig,
}
#: Read less often: firmware values, which frequent polling disturbs, and counters, which miss nothing.
SLOW: dict[tuple[str, ...], _Call] = {
    ("remap_corr_total", "remap_uncorr_total", "remap_pending", "remap_failed"): (
        lambda nvml, handle: tuple(nvml.nvmlDeviceGetRemappedRows(handle))
    ),
    ("retired_pages",): _retired,
    ("ecc_dram_ce_total", "ecc_dram_ue_total"): _dram,
    ("throttle_power_s_total",): _throttle_seconds(74),
    ("throttle_thermal_s_total",): _throttle_seconds(75),
    ("throttle_brake_s_total",): _throttle_seconds(271),
}
LINKS = ("nvlink_down", "nvlink_crc_total", "nvlink_replay_total", "nvlink_recovery_total")
#: The counters above as nvmlNvLinkErrorCounter_t, which are kept for each link (NVLink 1 to 4).
_LINK_COUNTERS = {"nvlink_crc_total": (2, 3), "nvlink_replay_total": (0,), "nvlink_recovery_total": (1,)}
#: Their fields over all links, for a driver that has no others. On Hopper these succeed and are always 0.
_LINK_FIELDS = {
    "nvlink_crc_total": (38, 45),
    "nvlink_replay_total": (52,),
    "nvlink_recovery_total": (59,),
}
_SWITCH = 2  # NVML_NVLINK_DEVICE_TYPE_SWITCH
_RECOVERY_EVENTS = 215  # per link, NVLink 5


class GpuReader:
    """Reads one GPU. `nvml` is the pynvml module; the GPU is not touched before `read`."""

    def __init__(self, nvml: Any, index: int) -> None:
        self._nvml = nvml
        self._index = index
        self._errors: dict[str, str] = {}
        self._was_up: set[int] = set()
        self._link_sums: dict[str, Total] = {}  #: the metrics that the driver has counted by link
        self._unsupported: set[str] = set()  #: in the current read
        self._processes: Processes = []
        self.handle: Any = None  #: NVML's handle, once there is one
        self.identity = Identity()

    def read(self, *, slow: bool) -> Answer:
        """Read the `FAST` metrics and, with `slow`, the `SLOW` ones and the NVLinks too."""
        calls = {**FAST, ("processes",): self._list_processes, **(SLOW if slow else {})}
        names = [name for group in calls for name in group] + (list(LINKS) if slow else [])
        values: dict[str, Value] = dict.fromkeys(names)
        self._errors, self._unsupported = {}, set()
        try:
            if self.handle is None:
                self.handle = self._nvml.nvmlDeviceGetHandleByIndex(self._index)
            if slow or not self.identity.pci:
                self._identify()
            for group, call in calls.items():
                values.update(zip(group, self._query(group, call), strict=True))
            if slow:
                values.update(self._links())
        except self._nvml.NVMLError as error:
            if error.value == _LOST:
                return Answer(self._index, self.identity, dict.fromkeys(names), lost=True)
            return Answer(self._index, self.identity, dict.fromkeys(names), {"handle": str(error)}, lost=None)
        unresponsive = self._errors and all(value is None for value in values.values())
        if "recovery_action" in self._unsupported and any(value is not None for value in values.values()):
            values["recovery_action_supported"] = 0  # before driver 565: a reset must not wait for it
        lost = None if unresponsive else False
        return Answer(self._index, self.identity, values, self._errors, lost, self._processes)

    def _list_processes(self, nvml: Any, handle: Any) -> tuple[Value, ...]:
        found = nvml.nvmlDeviceGetComputeRunningProcesses(handle)
        self._processes = [(p.pid, p.usedGpuMemory and p.usedGpuMemory // MIB) for p in found[:PROCESSES_MAX]]
        return (len(found),)

    def _query(self, group: tuple[str, ...], call: _Call) -> tuple[Value, ...]:
        """Return the values of one call. Raises NVML's error only if the GPU is lost."""
        try:
            return tuple(None if value in _ALL_ONES else value for value in call(self._nvml, self.handle))
        except self._nvml.NVMLError as error:
            if error.value == _LOST:
                raise
            if error.value in _UNSUPPORTED:
                self._unsupported.add(group[0])
            if error.value not in _NO_SUCH_VALUE:
                self._errors[group[0]] = str(error)
        except (AttributeError, TypeError, ctypes.ArgumentError):
            pass  # an older nvidia-ml-py lacks the call or has another signature
        return (None,) * len(group)

    def _identify(self) -> None:
        nvml, known = self._nvml, self.identity
        queries: dict[str, Callable[[], str]] = {
            "pci": lambda: canonical_pci(_text(nvml.nvmlDeviceGetPciInfo(self.handle).busId)),
            "uuid": lambda: _text(nvml.nvmlDeviceGetUUID(self.handle)),
            "serial": lambda: _text(nvml.nvmlDeviceGetSerial(self.handle)),
            "model": lambda: _text(nvml.nvmlDeviceGetName(self.handle)),
        }
        for name, query in queries.items():
            if getattr(known, name):
                continue
            try:
                setattr(known, name, query())
            except UnicodeDecodeError:
                self._errors[name] = "not valid text"
            except nvml.NVMLError as error:
                if error.value == _LOST:
                    raise

    def _links(self) -> Iterator[tuple[str, Value]]:
        """Yield the NVLink metrics. `nvlink_down` counts the links that were up before or should be.

        If one link leads to a switch, all should be up. Without a switch some links are not wired, so "down"
        alone means nothing.
        """
        up: dict[int, bool] = {}
        for link in range(_LINKS_MAX):
            (state,) = self._query(("nvlink_down",), _plain("nvmlDeviceGetNvLinkState", link))
            if state is None:
                break
            up[link] = bool(state)
        active = [link for link, state in up.items() if state]
        switched = any(self._leads_to_switch(link) for link in active[:1])
        self._was_up.update(up if switched else active)
        yield "nvlink_down", len(self._was_up - set(active)) if up and self._was_up else None
        for metric, fields in _LINK_FIELDS.items():
            by_link = self._link_counters(metric, list(up))
            if by_link or metric in self._link_sums:
                # A plain sum would fall while one link does not answer, and then seem to count errors.
                total = self._link_sums.setdefault(metric, Total()).add(by_link)
                yield metric, total if by_link else None
                continue
            parts = [self._query((metric,), _field_call(field))[0] for field in fields]
            known = [part for part in parts if part is not None]
            if metric == "nvlink_recovery_total" and not known:
                each = [self._query((metric,), _field_call((_RECOVERY_EVENTS, link)))[0] for link in active]
                known = [part for part in each if part is not None]
            yield metric, sum(known) if known else None

    def _link_counters(self, metric: str, links: list[int]) -> dict[str, Value]:
        """Return those counters of a metric that the links report."""
        found: dict[str, Value] = {}
        for link, counter in itertools.product(links, _LINK_COUNTERS[metric]):
            (value,) = self._query((metric,), _plain("nvmlDeviceGetNvLinkErrorCounter", link, counter))
            if value is not None:
                found[f"{link}.{counter}"] = value
        return found

    def _leads_to_switch(self, link: int) -> bool:
        (kind,) = self._query(("nvlink_down",), _plain("nvmlDeviceGetNvLinkRemoteDeviceType", link))
        return kind == _SWITCH


def _field_call(field: int | tuple[int, int]) -> _Call:
    return lambda nvml, handle: (_field(nvml, handle, field),)


def _text(value: str | bytes) -> str:
    return value.decode() if isinstance(value, bytes) else value
