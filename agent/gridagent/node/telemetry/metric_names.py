"""Map the sources' metrics to Prometheus names in base units, and to dcgm-exporter's names.

Prometheus asks for base units in names (prometheus.io/docs/practices/naming), OpenMetrics for the unit as a
suffix. So `temp_c` is `gridagent_gpu_temp_celsius`, and `util_pct` is `gridagent_gpu_util_ratio`.
"""

from functools import lru_cache

import msgspec

PREFIX = "gridagent"
_TOTAL = "_total"
#: Suffix of a source's metric -> (exported unit, factor).
_UNITS = {
    "c": ("celsius", 1.0),
    "w": ("watts", 1.0),
    "v": ("volts", 1.0),
    "s": ("seconds", 1.0),
    "us": ("seconds", 1e-6),
    "mhz": ("hertz", 1e6),
    "pct": ("ratio", 0.01),
    "mib": ("bytes", float(1 << 20)),
    "gbps": ("bytes_per_second", 1e9 / 8),
    "bytes": ("bytes", 1.0),
}

_HELP = {
    "lost": "1: the GPU is lost: its driver reports so, or it does not respond on its bus.",
    "temp_c": "Temperature.",
    "temp_margin_c": "Degrees left until the GPU throttles.",
    "mem_temp_c": "Memory temperature.",
    "power_w": "Power drawn.",
    "power_limit_w": "Enforced power limit.",
    "sm_clock_mhz": "Streaming multiprocessor (SM) clock.",
    "mem_clock_mhz": "Memory clock.",
    "throttle": "Clock throttle reasons: NVML's clock event bits.",
    "throttle_power_s_total": "Time spent throttled by the power limit.",
    "throttle_thermal_s_total": "Time spent thermally throttled.",
    "throttle_brake_s_total": "Time spent throttled by the external power brake.",
    "util_pct": "Fraction of time in which a kernel ran. Not a measure of progress: a hung job shows 1.",
    "mem_used_mib": "Memory in use.",
    "mem_total_mib": "Total memory.",
    "processes": "Compute processes on the GPU.",
    "ecc_sbe_total": "Corrected memory errors since the driver was loaded.",
    "ecc_dbe_total": "Uncorrectable memory errors since the driver was loaded.",
    "ecc_dram_ce_total": "Corrected errors in off-chip memory (DRAM).",
    "ecc_dram_ue_total": "Uncorrectable errors in off-chip memory (DRAM).",
    "ecc_sram_ue_total": "Uncorrectable errors in on-chip memory (SRAM).",
    "ecc_sram_threshold": "1: on-chip memory (SRAM) errors have reached the driver's repair threshold.",
    "remap_corr_total": "Memory rows remapped after corrected errors.",
    "remap_uncorr_total": "Memory rows remapped after uncorrectable errors.",
    "remap_pending": "1: a row will be remapped at the next reset.",
    "remap_failed": "1: a row could not be remapped.",
    "retired_pages": "Retired memory pages.",
    "recovery_action": "Recovery action requested by the driver: NVML field 230, 0 means none.",
    "mig_mode": "1: the GPU is partitioned (MIG).",
    "mig_mode_pending": "The MIG mode after the next reset.",
    "pcie_replay_total": "Retransmitted PCIe transactions.",
    "pcie_gen": "Current PCIe generation; idle devices lower it.",
    "pcie_gen_max": "Highest PCIe generation that the device and slot support.",
    "pcie_width": "Current number of PCIe lanes.",
    "pcie_width_max": "Maximum number of PCIe lanes of the device and slot.",
    "nvlink_down": "NVLinks that should be up but are down.",
    "nvlink_crc_total": "CRC errors over all NVLinks.",
    "nvlink_replay_total": "Replays over all NVLinks.",
    "nvlink_recovery_total": "Recoveries over all NVLinks.",
    "state": "1: up (a port), or live (a drive).",
    "rate_gbps": "Data rate of the link.",
    "link_downed_total": "Number of times the link went down.",
    "symbol_err_total": "Symbol errors of the link.",
    "rcv_err_total": "Packets received with errors.",
    "xmit_discards_total": "Packets that could not be sent.",
    "xmit_wait_total": "Ticks in which data waited to be sent: congestion, not a fault.",
    "rx_bytes_total": "Data received.",
    "tx_bytes_total": "Data sent.",
    "rx_pause_total": "Pause frames received: the network paused this port.",
    "tx_pause_total": "Pause frames sent: this port paused the network.",
    "ecn_marked_total": "Packets received with a congestion mark (ECN).",
    "cnp_total": "Congestion notifications sent and handled.",
    "aer_cor_total": "PCIe errors that the link corrected.",
    "aer_nonfatal_total": "Non-fatal PCIe errors: a transaction failed.",
    "aer_fatal_total": "Fatal PCIe errors: the link failed.",
    "edac_ce_total": "Corrected errors in main memory.",
    "edac_ue_total": "Uncorrectable errors in main memory.",
    "ok": "0: no mains power, or an input alarm.",
    "in_w": "Input power.",
    "in_v": "Input voltage.",
    "inlet_c": "Inlet air temperature.",
    "margin_c": "Degrees left until the critical limit.",
    "load1": "Load average over a minute.",
    "uptime_s": "Time since boot.",
    "mem_avail_mib": "Main memory available to programs.",
    "swap_free_mib": "Free swap space.",
    "disk_free_mib": "Free space on the root file system.",
    "free_mib": "Free space on the file system.",
    "total_mib": "Size of the file system.",
    "read_only": "1: the file system is read-only.",
    "oom_kill_total": "Processes killed by the kernel's out-of-memory killer.",
}


class ExportedMetric(msgspec.Struct, frozen=True):
    """An exported metric. `kind`: gauge, counter or unknown; `unit`: "" or the name's suffix."""

    name: str
    kind: str
    unit: str
    text: str
    factor: float = 1.0


@lru_cache(maxsize=4096)
def neutral(device_kind: str, metric: str) -> ExportedMetric:
    """Return the vendor-neutral name of a source's metric."""
    stem = metric.removesuffix(_TOTAL)
    counted = stem != metric
    head, _, end = stem.rpartition("_")
    unit, factor = _UNITS.get(end, ("", 1.0)) if head else ("", 1.0)
    name = f"{PREFIX}_{device_kind}_{f'{head}_{unit}' if unit else stem}"
    text = _HELP.get(metric, "Last value reported by the node's sources.")
    return ExportedMetric(
        f"{name}{_TOTAL}" if counted else name, "counter" if counted else "gauge", unit, text, factor
    )


#: GPU metric -> DCGM's name and unit; the value is unchanged. Names follow DCGM's list of fields
#: (github.com/NVIDIA/DCGM, dcgm_fields.h). DCGM's counters lack the "_total" that OpenMetrics requires, so
#: they get the type unknown. DCGM_FI_DEV_XID_ERRORS is left out: a gauge of the last Xid hides repeats and
#: never clears (github.com/NVIDIA/dcgm-exporter issue 500).
DCGM = {
    "sm_clock_mhz": ("DCGM_FI_DEV_SM_CLOCK", "MHz"),
    "mem_clock_mhz": ("DCGM_FI_DEV_MEM_CLOCK", "MHz"),
    "temp_c": ("DCGM_FI_DEV_GPU_TEMP", "C"),
    "mem_temp_c": ("DCGM_FI_DEV_MEMORY_TEMP", "C"),
    "power_w": ("DCGM_FI_DEV_POWER_USAGE", "W"),
    "power_limit_w": ("DCGM_FI_DEV_ENFORCED_POWER_LIMIT", "W"),
    "throttle": ("DCGM_FI_DEV_CLOCKS_EVENT_REASONS", "bits"),
    "util_pct": ("DCGM_FI_DEV_GPU_UTIL", "%"),
    "mem_used_mib": ("DCGM_FI_DEV_FB_USED", "MiB"),
    "mem_total_mib": ("DCGM_FI_DEV_FB_TOTAL", "MiB"),
    "ecc_sbe_total": ("DCGM_FI_DEV_ECC_SBE_VOL_TOTAL", "errors"),
    "ecc_dbe_total": ("DCGM_FI_DEV_ECC_DBE_VOL_TOTAL", "errors"),
    "ecc_dram_ce_total": ("DCGM_FI_DEV_ECC_SBE_VOL_DEV", "errors"),
    "ecc_dram_ue_total": ("DCGM_FI_DEV_ECC_DBE_VOL_DEV", "errors"),
    "remap_corr_total": ("DCGM_FI_DEV_CORRECTABLE_REMAPPED_ROWS", "rows"),
    "remap_uncorr_total": ("DCGM_FI_DEV_UNCORRECTABLE_REMAPPED_ROWS", "rows"),
    "remap_pending": ("DCGM_FI_DEV_ROW_REMAP_PENDING", "0 or 1"),
    "remap_failed": ("DCGM_FI_DEV_ROW_REMAP_FAILURE", "0 or 1"),
    "recovery_action": ("DCGM_FI_DEV_GET_GPU_RECOVERY_ACTION", "NVML's value"),
    "mig_mode": ("DCGM_FI_DEV_MIG_MODE", "0 or 1"),
    "pcie_replay_total": ("DCGM_FI_DEV_PCIE_REPLAY_COUNTER", "replays"),
    "pcie_gen": ("DCGM_FI_DEV_PCIE_LINK_GEN", "generation"),
    "pcie_gen_max": ("DCGM_FI_DEV_PCIE_MAX_LINK_GEN", "generation"),
    "pcie_width": ("DCGM_FI_DEV_PCIE_LINK_WIDTH", "lanes"),
    "pcie_width_max": ("DCGM_FI_DEV_PCIE_MAX_LINK_WIDTH", "lanes"),
    "nvlink_replay_total": ("DCGM_FI_DEV_NVLINK_REPLAY_ERROR_COUNT_TOTAL", "replays"),
    "nvlink_recovery_total": ("DCGM_FI_DEV_NVLINK_RECOVERY_ERROR_COUNT_TOTAL", "recoveries"),
}


@lru_cache(maxsize=1024)
def dcgm(metric: str) -> ExportedMetric | None:
    """Return the name that dcgm-exporter dashboards use for a GPU metric, if there is one."""
    if metric not in DCGM:
        return None
    name, unit = DCGM[metric]
    kind = "unknown" if metric.endswith(_TOTAL) else "gauge"
    return ExportedMetric(name, kind, "", f"{_HELP[metric].rstrip('.')}, under DCGM's name ({unit}).")
