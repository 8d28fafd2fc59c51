"""The agent's telemetry sources."""

# ruff: noqa: E501

from gridagent.node.telemetry.coverage import HOST_SOURCES
from gridagent.node.telemetry.gpu.source import Timing
from gridagent.node.telemetry.host.polled import DEADLINE_S
from gridagent.node.telemetry.logs.kmsg import Kmsg
from gridagent.node.telemetry.logs.logfile import LogFile
from gridagent.node.telemetry.registry import PROBES

_PAGE = """\
# Telemetry sources

By default an agent reads {usual}, and `nvml` or `amdsmi` for the GPUs on the PCI bus.
To choose, list sources under `sources` in [`agent.toml`](configuration.md#agenttoml), each as `NAME?option=value&...`. `"auto"` adds the default ones that you have
not listed, and `replay:FILE?node=NAME` plays a recording. Sources that read files take `root=DIR`, `interval=SECONDS` and `deadline=SECONDS` (default {deadline_s:g}).

Absent hardware gives no reading and no error. A missing value is null, never 0. Firmware counters are read at most once in 10 s, whatever the interval.
The names below are those of the stream and the history; [Prometheus](metrics.md#devices) gets its own. A name that ends in `_total` is a counter.

The agent expects the most GPUs that the bus or the driver has ever shown. After you remove a GPU for good, delete `gpus.json` in its home and restart it.

## Sources

### `kmsg`

Reads `/dev/kmsg`. Interval: {kmsg:g} s.

Records of kind `log`, as the kernel gives them; `late_s` where a record was older than 5 s when reported.

### `log:FILE?as=NAME`

Reads a log file, followed by its inode. Interval: {log:g} s.

Records of kind `log` with source NAME (default: the file's name); `as=kmsg` for a file with kernel messages.

### `nvml`

Reads NVIDIA GPUs through NVML; takes no options. Interval: {nvml:g} s, firmware values 10 s.

`gpu:N` (with `pci`, and every 10 s `uuid`, `serial`, `model`): `lost`, `temp_c`, `temp_margin_c`, `mem_temp_c`, `power_w`, `power_limit_w`, `sm_clock_mhz`, `mem_clock_mhz`, `throttle` (NVML's clock event bits), `util_pct`, `mem_used_mib`, `mem_total_mib`, `processes`, `ecc_sbe_total`, `ecc_dbe_total`, `ecc_sram_ue_total`, `ecc_sram_threshold`, `pcie_replay_total`, `pcie_gen`, `pcie_width` and their `_max`, `recovery_action` (NVML field 230; before driver 565 null, with `recovery_action_supported` 0), `mig_mode`, `mig_mode_pending`; every 10 s: `remap_corr_total`, `remap_uncorr_total`, `remap_pending`, `remap_failed`, `retired_pages`, `nvlink_down`, `nvlink_crc_total`, `nvlink_replay_total`, `nvlink_recovery_total`.

### `amdsmi`

Reads AMD GPUs through AMD SMI (`amdsmi` of the node's ROCm); takes no options. Interval: {amdsmi:g} s, firmware counters 10 s.

`gpu:N` (with `pci`, and every 10 s `uuid`, `serial`, `model`): `lost`, `temp_c` (hot spot), `temp_margin_c` (to its critical limit), `mem_temp_c`, `power_w`, `power_limit_w`, `sm_clock_mhz`, `mem_clock_mhz`, `util_pct`, `mem_used_mib`, `mem_total_mib`; every 10 s: `ecc_sbe_total`, `ecc_dbe_total` (both over all parts of the GPU that count errors), `retired_pages`, `pcie_replay_total`, `pcie_gen`, `pcie_width` and their `_max`, `processes`.

### `infiniband`

Reads `/sys/class/infiniband`: ports of InfiniBand and RoCE adapters. Interval: {infiniband:g} s, counters 10 s.

`nic:ADAPTER/PORT`: `state` (1 active), `rate_gbps`, `link_downed_total`, `link_error_recovery_total`, `symbol_err_total`, `rcv_err_total`, `xmit_discards_total`, `xmit_wait_total`, `local_integrity_total`, `excessive_buffer_overrun_total`, `rx_bytes_total`, `tx_bytes_total`; from `hw_counters`: `ecn_marked_total`, `cnp_total` (sent and handled), `out_of_sequence_total`, `out_of_buffer_total`, `packet_seq_err_total`, `local_ack_timeout_total`, `rnr_nak_retry_total`, `req_cqe_error_total`, `resp_cqe_error_total` and their `_flush_error_total`.

### `ethernet`

Reads `/sys/class/net`: interfaces backed by hardware. Interval: {ethernet:g} s, statistics 10 s.

`nic:INTERFACE`: `state`, `link_downed_total`, `carrier_changes_total`, `rate_gbps`, `rcv_err_total`, `rx_crc_err_total`, `rx_dropped_total`, `xmit_err_total`, `xmit_discards_total`, `rx_bytes_total`, `tx_bytes_total`; where the driver counts them (mlx5, bnxt_en, by ethtool's ioctl in the agent's own network namespace) `rx_pause_total`, `tx_pause_total`.

### `aer`

Reads `aer_dev_*` of every PCI device. Interval: {aer:g} s.

`node`: `aer_cor_total`, `aer_nonfatal_total`, `aer_fatal_total`; the same for `pci:ADDRESS` of a device that has counted an error.

### `edac`

Reads `/sys/devices/system/edac/mc`. Interval: {edac:g} s.

`node`: `edac_ce_total`, `edac_ue_total`; the same for `dimm:CONTROLLER/DIMM` that has counted an error.

### `hwmon`

Reads `/sys/class/hwmon`. Interval: {hwmon:g} s.

`hwmon:CHIP@PARENT`: `temp_c` (the hottest sensor, reported with its name), `margin_c` (nearest to its critical limit), `fan_min_rpm`, `power_w` (the first); `psu:N`: `in_w`, `in_v`, `ok` (0: no mains, or an alarm at the input); `node`: `inlet_c`, `in_w`.

### `rapl`

Reads energy counters in `/sys/class/powercap` (root only). Interval: {rapl:g} s.

`cpu:PACKAGE`: `power_w`, `dram_power_w`; `node`: `platform_power_w`.

### `nvme`

Reads `/sys/class/nvme`. Interval: {nvme:g} s or more.

`nvme:CONTROLLER`: `state` (1 live), `temp_c`, `margin_c`, `temp_alarm`, `pcie_width`, `pcie_width_max`.

### `system`

Reads `/proc`, file systems on block devices. Interval: {system:g} s.

`node`: `load1`, `uptime_s`, `mem_total_mib`, `mem_avail_mib`, `swap_free_mib`, `disk_free_mib` (of `/`), `oom_kill_total`; `disk:MOUNT`: `free_mib`, `total_mib`, `inodes_free`, `read_only`.

## Notes

A source reports its own state in records of kind `note`.

| `state` | Meaning |
|---|---|
| `unreadable` | A file exists but cannot be read. It is reported once. |
| `hang` | A read missed the deadline. It is not repeated and its values are null; other sources continue. |
| `answers` | The hung read returned. |
| `lost` | The kernel's ring buffer overflowed, or a log was replaced before it was read. |

The other states are `rotated`, `truncated`, `absent`, `failed` and `no-cursor`.
"""


def page() -> str:
    if missing := [name for name in PROBES if f"### `{name}`" not in _PAGE]:
        raise SystemExit(f"{__file__}: add a section for the source {', '.join(missing)}")
    return _PAGE.format(
        **{name: probe.INTERVAL_S for name, probe in {**PROBES, "kmsg": Kmsg, "log": LogFile}.items()},
        **dict.fromkeys(("nvml", "amdsmi"), Timing().interval_s),
        usual=", ".join(f"`{name}`" for name in HOST_SOURCES),
        deadline_s=DEADLINE_S,
    )
