"""The acceptance test for a returning node, cheapest stage first: idle, short load, soak."""

import math
from collections.abc import Iterator, Mapping

from gridagent.common.plural import plural
from gridagent.wire import LoadReport

#: Each load is one agent operation, and those may last at most an hour.
LOAD_S_MAX = 3000.0
_SHORT_S_MAX = 30.0
#: Metrics that indicate a fault whenever they are nonzero.
_FLAGS = ("lost", "recovery_action", "remap_failed", "remap_pending", "ecc_sram_threshold", "nvlink_down")
#: Counter -> the increase allowed during one load. Our own choice: a few corrected errors are
#: tolerated, nothing else.
_RISE_MAX = {
    **dict.fromkeys(("ecc_dbe", "ecc_dram_ue", "ecc_sram_ue", "remap_uncorr", "edac_ue", "link_downed"), 0),
    **dict.fromkeys(
        ("aer_fatal", "aer_nonfatal", "nvlink_recovery", "throttle_thermal_s", "throttle_brake_s"), 0
    ),
    **dict.fromkeys(("ecc_sbe", "edac_ce", "aer_cor", "pcie_replay", "symbol_err", "rcv_err"), 10),
    **dict.fromkeys(("nvlink_crc", "nvlink_replay"), 100),
}


def tiers(soak_s: float) -> list[tuple[str, float]]:
    """Return the stages as (name, seconds of load); the seconds add up to `soak_s`."""
    short_s = min(_SHORT_S_MAX, soak_s)
    count = math.ceil((soak_s - short_s) / LOAD_S_MAX)
    soaks = [(f"soak-{number + 1}", (soak_s - short_s) / count) for number in range(count)]
    return [("rest", 0.0), *([("load", short_s)] if short_s > 0 else []), *soaks]


def faults(report: LoadReport, gpus: int) -> Iterator[str]:
    """Yield the reasons why a node that should have `gpus` GPUs fails. Missing telemetry is a failure."""
    if report.status:
        yield f"the load test ended with status {report.status}: {report.text[-300:] or 'no output'}"
    reporting = [
        name for name, values in report.after.items() if name.startswith("gpu:") and values.keys() - {"lost"}
    ]
    if len(reporting) < gpus:
        yield f"{len(reporting)} of {plural(gpus, 'GPU')} reporting"
    for device, before in sorted(report.before.items()):
        if device not in report.after:
            yield f"{device} stopped reporting"
        else:
            yield from (f"{device}: {what}" for what in _device_faults(before, report.after[device]))


def counters(report: LoadReport) -> int:
    """Return the number of counters compared."""
    return sum(f"{name}_total" in values for values in report.after.values() for name in _RISE_MAX)


def _device_faults(before: Mapping[str, float], after: Mapping[str, float]) -> Iterator[str]:
    yield from (f"{name} is {after[name]:g}" for name in _FLAGS if after.get(name))
    if after.get("pcie_width", math.inf) < after.get("pcie_width_max", 0):
        yield f"{after['pcie_width']:g} of {after['pcie_width_max']:g} PCIe lanes"
    for name, limit in _RISE_MAX.items():
        was, now = before.get(f"{name}_total"), after.get(f"{name}_total")
        if was is not None and now is None:
            yield f"{name} is no longer reported"
        elif was is not None and now is not None and not 0 <= now - was <= limit:
            yield f"{name} went from {was:g} to {now:g}"
