"""Name the values that GPU tools print, and gather them into samples.

A value is found by the meaning of its name: `NAMES` lists the spellings, which are compared ignoring case,
punctuation and unit. Values are kept as printed; `gauges` decides what they say.
"""

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache

import msgspec

from gridagent.common.signals.lines import unwrap
from gridagent.common.signals.nvidia import canonical_pci
from gridagent.common.signals.values import number
from gridctl.diagnose.gpu.readings import COUNTS, FLAGS, UNKNOWN, amount, is_fault, is_garbled, unreadable
from gridctl.diagnose.input.fields import key_of

#: Metric: spellings. Sources: nvidia-smi --help-query-gpu, DCGM's fields and their short names, amd-smi.
_SPELLINGS = """
t: t ts t_s time timestamp time_s unix_s t_unix_s epoch
host: host hostname node nodename
index: index gpu gpu_index gpuid gpu_id device_index gpu_idx idx minor_number
pci: pci pci.bus_id gpu_bus_id pci_bus_id busid bus_id bdf pci_address
uuid: uuid gpu_uuid
device: device entity
product: name gpu_name product_name modelName model market_name
recovery_action: gpu_recovery_action recovery_action DCGM_FI_DEV_GPU_RECOVERY_ACTION gpurecov
recovery_action: DCGM_FI_DEV_GET_GPU_RECOVERY_ACTION
reset_required: reset_status.reset_required reset_required
drain_and_reset: reset_status.drain_and_reset_recommended drain_and_reset_recommended
pstate: pstate performance_state
mig: mig.mode.current current_mig
util_pct: utilization.gpu util_pct gpu_util util_gpu utilization util gputl DCGM_FI_DEV_GPU_UTIL
util_pct: utilization_pct gpu_util_pct gpu_utilization sm_util gfx_activity gfx_util
clock_mhz: sm_clock_mhz
clock_mhz: clocks.current.sm clocks.sm clocks.current.graphics clocks.gr smclk pclk DCGM_FI_DEV_SM_CLOCK
clock_max_mhz: clocks.max.sm clocks.max.graphics clocks.max.gr smmax DCGM_FI_DEV_MAX_SM_CLOCK
pcie_gen: pcie.link.gen.current pcie.link.gen.gpucurrent pcie_gen pcie_gen_current gen pcilg
pcie_gen: DCGM_FI_DEV_PCIE_LINK_GEN current_link_gen
pcie_gen_max: pcie.link.gen.max pcie_gen_max gen_max DCGM_FI_DEV_PCIE_MAX_LINK_GEN pcimg max_link_gen
pcie_gen_gpu_max: pcie.link.gen.gpumax
pcie_gen_host_max: pcie.link.gen.hostmax max_host_link_gen
pcie_width: pcie.link.width.current pcie_width pcie_width_current width DCGM_FI_DEV_PCIE_LINK_WIDTH
pcie_width: pcilw current_link_width
pcie_width_max: pcie.link.width.max pcie_width_max width_max DCGM_FI_DEV_PCIE_MAX_LINK_WIDTH pcimw
pcie_width_max: max_link_width max_pcie_width
pcie_replays: replays_since_reset replay_counter replay_count pcie_replay pcie_replay_count rpctr
pcie_replays: DCGM_FI_DEV_PCIE_REPLAY_COUNTER DCGM_FI_DEV_PCIE_REPLAY_TOTAL
throttle: clocks_event_reasons.active clocks_throttle_reasons.active throttle throttle_reasons
throttle: clock_event_reasons clocks_event_reasons dvcctr
throttle: DCGM_FI_DEV_CLOCK_THROTTLE_REASONS DCGM_FI_DEV_CLOCKS_EVENT_REASONS
throttle_0x80: hw_power_brake_slowdown hw_power_brake
throttle_0x40: hw_thermal_slowdown prochot_violation_status
throttle_0x20: sw_thermal_slowdown socket_thermal_violation_status vr_thermal_violation_status
throttle_0x20: hbm_thermal_violation_status
throttle_0x08: hw_slowdown
brake_us: hw_power_braking clocks_event_reasons_counters.hw_power_brake_slowdown
brake_us: clocks_event_reasons_counters_hw_power_brake
heat_us: clocks_event_reasons_counters.hw_thermal_slowdown clocks_event_reasons_counters_hw_therm_slowdown
ecc_sbe_total: ecc.errors.corrected.volatile.total ecc.errors.corrected.volatile.dram esvtl sbecc
ecc_sbe_total: sbe_volatile_total sbe_total ecc_sbe_total ecc_sbe sbe_volatile volatile_sbe_total
ecc_sbe_total: corrected_total ecc_corrected ecc_corrected_total ecc_corrected_volatile_total hbm_sbe_total
ecc_sbe_total: DCGM_FI_DEV_ECC_SBE_VOL_TOTAL total_correctable_count correctable_count single_bit_ecc
ecc_sbe_total: single_ecc
ecc_sbe_lifetime: ecc.errors.corrected.aggregate.total DCGM_FI_DEV_ECC_SBE_AGG_TOTAL esatl
ecc_dbe_total: ecc.errors.uncorrected.volatile.total edvtl dbecc DCGM_FI_DEV_ECC_DBE_VOL_TOTAL
ecc_dbe_total: dbe_volatile_total dbe_total ecc_dbe_total ecc_dbe volatile_dbe_total double_bit_ecc
ecc_dbe_total: total_uncorrectable_count uncorrectable_count cache_uncorrectable_count double_ecc
ecc_dram_ue_total: ecc.errors.uncorrected.volatile.dram ecc.errors.uncorrected.volatile.device_memory
ecc_dram_ue_total: DCGM_FI_DEV_ECC_DBE_VOL_DEV edvdv
ecc_sram_ue_total: ecc_sram_ue_total sram_uncorrectable DCGM_FI_DEV_ECC_DBE_VOL_SRM edvsrm
ecc_ue_lifetime: DCGM_FI_DEV_ECC_DBE_AGG_TOTAL edatl
ecc_deferred: total_deferred_count deferred_count
sram_threshold: ecc.errors.uncorrected.aggregate.sram.thresholdExceeded sram_threshold_exceeded eccthrsrm
sram_threshold: DCGM_FI_DEV_THRESHOLD_SRM DCGM_FI_DEV_SRAM_EXCEEDED
remap_pending: remapped_rows.pending row_remap_pending remap_pending DCGM_FI_DEV_ROW_REMAP_PENDING rrp
remap_pending: remapped_row_pending
remap_failed: remapped_rows.failure row_remap_failure remap_failed remap_failure rrf remapped_row_failure
remap_failed: DCGM_FI_DEV_ROW_REMAP_FAILURE DCGM_FI_DEV_ROW_REMAP_FAILED remapping_failure_occurred
remapped_rows: remapped_rows.uncorrectable remapped_row_unc row_remap_uncorrectable urmps
remapped_rows: DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS DCGM_FI_DEV_ROW_REMAP_UNCORRECTABLE_TOTAL
repair_pending: channel_repair_pending tpc_repair_pending
unrepairable: unrepairable_memory memunr DCGM_FI_DEV_MEMORY_UNREPAIRABLE DCGM_FI_DEV_MEMORY_UNREPAIRABLE_FLAG
unrepairable: bad_page_threshold_exceeded
retired_sbe: retired_pages.single_bit_ecc.count retired_pages.sbe retired_sbe DCGM_FI_DEV_RETIRED_SBE rpsbe
retired_dbe: retired_pages.double_bit.count retired_pages.dbe retired_dbe DCGM_FI_DEV_RETIRED_DBE rpdbe
retired_pages: retired_pages
retired_pending: retired_pages.pending retired_pending DCGM_FI_DEV_RETIRED_PENDING rppen
retired_pending: pending_page_blacklist pending_blacklist pending_retirement
inforom: inforom.checksum_validation
fabric_state: fabric.state fabric_state
fabric_status: fabric.status fabric_status
fabric_cluster: fabric.clusterUuid cluster_uuid clusteruuid
fabric_summary: fabric.health.summary
fabric_bandwidth: fabric.health.bandwidth
fabric_route_recovery: fabric.health.route_recovery_in_progress route_recovery_in_progress
fabric_route_unhealthy: fabric.health.route_unhealthy route_unhealthy
fabric_access_timeout: fabric.health.access_timeout_recovery access_timeout_recovery
fabric_incorrect_configuration: fabric.health.incorrect_configuration incorrect_configuration
xid: xid xid_errors last_xid xider DCGM_FI_DEV_XID_ERRORS DCGM_FI_DEV_XID_ERROR
health_query_ms: health_query_ms query_ms probe_ms
temp_c: temperature.gpu temp_c gputemp gtemp tmptr gpu_current_temp DCGM_FI_DEV_GPU_TEMP
temp_c: DCGM_FI_DEV_GPU_TEMP_CELSIUS
temp_margin_c: temperature.gpu.tlimit gpu_t.limit_temp gpu_temp_tlimit
temp_slowdown_c: gpu_slowdown_temp gpu_temp_slow_threshold sdtmp DCGM_FI_DEV_SLOWDOWN_TEMP
memory_temp_c: temperature.memory memory_current_temp memory_temp mem_temp mtemp mmtmp DCGM_FI_DEV_MEMORY_TEMP
hotspot_temp_c: hotspot hotspot_temperature
mem_used_mib: memory.used mem_used_mib DCGM_FI_DEV_FB_USED
power_w: power.draw power_w power.draw.instant DCGM_FI_DEV_POWER_USAGE
nvlink_recoveries: nrclt nlrec nllr nllrs
nvlink_failed: nllrf
nvlink_retries: nfelt ndelt nrelt nlcrc nlrep
nvlink_errors: nlmalp nlbufo nlrcve nlrcvre nlrcvge nlllie nlsyme nlefe
"""
NAMES = {
    key_of(name): line.partition(": ")[0]
    for line in _SPELLINGS.strip().splitlines()
    for name in line.partition(": ")[2].split()
}
IDENTITIES = frozenset(("t", "host", "index", "pci", "uuid", "device", "product"))
#: Families of names, by their keys.
_FAMILIES = (
    (re.compile(r"eccerrorsuncorrectedvolatile.*"), "ecc_sram_ue_total"),
    (re.compile(r"eccerrorsuncorrectedaggregate.*"), "ecc_ue_lifetime"),
)
_REASON = re.compile(r"^clocks(?:event|throttle)reasons?(?!s?counters)")
_LINK_COUNTERS = (
    (re.compile(r"recover.*fail"), "nvlink_failed"),
    (re.compile(r"recover(?!ytime)"), "nvlink_recoveries"),
    (re.compile(r"(?:effective|symbol)ber(?:float)?$"), "nvlink_ber"),
    (re.compile(r"fec|raw|plr"), None),  # what the link's error correction absorbs
    (re.compile(r"crc|replay|ecc|discard"), "nvlink_retries"),
    (re.compile(r"error|malformed|overrun"), "nvlink_errors"),
)
#: Keys that sound like a sign of health, and those among them that are known not to be one.
_ALARMING = re.compile(r"error|fail|fault|uncorrect|unhealthy|exceeded|repair|degrad|fatal|reset|corrupt")
_HARMLESS = re.compile(r"default|preset|(?<!un)correct(?:ed|able)|aggregate|remappedrow|inactive|rollover")
_UNIT = re.compile(r"\s*\[[^\]]{0,20}\]\s*$")
_DEVICE = re.compile(r"(?:gpu|GPU|card)[: ]?([0-9]{1,4})$")
_SLASHES = re.compile(r"([0-9]{4})/([0-9]{2})/([0-9]{2}) (?=[0-9]{2}:)")

Named = list[tuple[str, object]]
#: Makes a sample of values among which none has a metric, so that the GPU is known to have been read.
SEEN = ("seen", True)


class Sample(msgspec.Struct, frozen=True, kw_only=True):
    """Some values of one GPU at one time. Output that was cut may not say which GPU."""

    t_s: float | None = None
    host: str = ""
    index: int | None = None
    pci: str = ""
    uuid: str = ""
    values: dict[str, object] = {}

    @property
    def identified(self) -> bool:
        """Whether the sample says which GPU it is from."""
        return self.index is not None or bool(self.pci or self.uuid)


def without_unit(name: str) -> str:
    """Return a column's name without the unit in brackets."""
    return _UNIT.sub("", name) if "[" in name else name


@lru_cache(4096)
def metric_of(name: str) -> str | None:
    """Return the metric for a name, ignoring its unit."""
    key = key_of(without_unit(name[:200]))
    if metric := NAMES.get(key):
        return metric
    if key.startswith("dcgmfidevnvlink"):
        counter = None if key.endswith("ber") else link_counter(key)  # that field packs two numbers
        return counter and f"{counter}:{key.removeprefix('dcgmfidevnvlink')}"
    if (reason := NAMES.get(_REASON.sub("", key), "")).startswith("throttle_"):
        return reason
    return next((metric for pattern, metric in _FAMILIES if pattern.fullmatch(key)), None)


def link_counter(name: str) -> str | None:
    """Return the metric for the name of an NVLink counter; None if it counts no errors."""
    key = key_of(name)
    return next((metric for pattern, metric in _LINK_COUNTERS if pattern.search(key)), None)


def reading(name: str, value: object, metric: str | None = None) -> Named:
    """Return a value under its metric. One without a metric is kept only if it may show a fault."""
    if metric := metric or metric_of(name):
        return [(metric, value)]
    if unreadable(value) in ("lost", "requires_reset", "unknown_error"):
        return [(f"field:{name[:80]}", value)]
    key = key_of(name)
    if _ALARMING.search(key) and not _HARMLESS.search(key):
        return [(f"{UNKNOWN}{name[:80]}", value)]
    return []


def sample_of(named: Iterable[tuple[str, object]]) -> Sample | None:
    """Build a sample from (metric, value) pairs; None if they hold no value.

    Where several values have one metric, as the SRAM counters do, the worst counts.
    """
    values: dict[str, object] = {}
    for metric, value in named:
        if metric not in values or _badness(metric, value) > _badness(metric, values[metric]):
            values[metric] = value
    readings = {metric: value for metric, value in values.items() if metric not in IDENTITIES}
    if "product" in values:
        readings["product"] = str(values["product"])[:80]
    if not readings:
        return None
    host, uuid = values.get("host"), str(values.get("uuid") or "")[:60]
    return Sample(
        t_s=_time_s(values.get("t")),
        host=host[:255] if isinstance(host, str) and not unreadable(host) else "",
        index=_index(values),
        pci=canonical_pci(str(values.get("pci") or "")),
        uuid="" if unreadable(uuid) else uuid,
        values=readings,
    )


def _badness(metric: str, value: object) -> tuple[bool, bool, bool, float]:
    if metric not in FLAGS and metric not in COUNTS and not metric.endswith("temp_c"):
        return False, False, False, 0.0
    why = unreadable(value)
    return (
        is_fault(metric, value),
        not why and is_garbled(metric, value),
        why != "not_supported",
        amount(value) or 0.0,
    )


def record_sample(record: Mapping[str, object]) -> Sample | None:
    """Build a sample from a JSON record that names a GPU; its values may be in a nested object."""
    parts = (record, *(record.get(name) for name in ("v", "values", "metrics", "ecc")))
    fields = [pair for part in parts if isinstance(part, Mapping) for pair in part.items()]
    plain = [(str(name), value) for name, value in fields if not isinstance(value, dict | list)]
    if all(metric_of(name) in (None, *IDENTITIES) for name, _ in plain):
        return None
    sample = sample_of(pair for name, value in plain for pair in reading(name, value))
    return sample if sample and sample.identified else None


def _index(values: Mapping[str, object]) -> int | None:
    for name in ("index", "device"):
        value = values.get(name)
        if isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 10_000:
            return value
        if isinstance(value, str):
            text = value.strip()
            match = _DEVICE.match(text)
            digits = match[1] if match else text
            if digits.isdecimal() and len(digits) <= 4 and (match or name == "index"):
                return int(digits)
    return None


def _time_s(value: object) -> float | None:
    if isinstance(value, str):
        text = _SLASHES.sub(r"\1-\2-\3 ", value.strip()[:40])
        if (t_unix_s := unwrap(f"{text} .").t_unix_s) is not None:
            return t_unix_s
    t_s = number(value)
    return t_s / 1000 if t_s is not None and t_s > 1e11 else t_s
