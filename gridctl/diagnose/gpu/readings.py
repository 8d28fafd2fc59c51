"""Interpret one value as a GPU tool printed it: a number, a flag, or the reason why it is neither."""

import re

from gridagent.common.signals.nvidia import recovery_value
from gridagent.common.signals.values import number

#: Metrics that show a fault when they are set.
FLAGS = frozenset((
    "reset_required", "drain_and_reset", "sram_threshold", "remap_pending", "remap_failed", "repair_pending",
    "unrepairable", "retired_pending", "throttle_0x80", "throttle_0x40", "throttle_0x20", "throttle_0x08",
    "fabric_route_recovery", "fabric_route_unhealthy", "fabric_access_timeout", "throttled",
))  # fmt: skip
#: Metrics that count errors.
COUNTS = frozenset((
    "ecc_sbe_total", "ecc_sbe_lifetime", "ecc_dbe_total", "ecc_dram_ue_total", "ecc_sram_ue_total",
    "ecc_ue_lifetime", "ecc_ue_undated", "ecc_deferred", "remapped_rows", "retired_sbe", "retired_dbe",
    "retired_pages", "bad_pages", "pcie_replays", "xid", "brake_us", "heat_us", "xgmi_errors",
    "nvlink_recoveries", "nvlink_failed", "nvlink_retries", "nvlink_errors", "nvlink_ber",
))  # fmt: skip
#: Metrics that are words: the keys of those that are normal, and of those that show a fault.
WORDS = {
    "inforom": re.compile(r"(?:valid|true|yes|pass\w*)|(?P<bad>invalid|corrupt.*|false|fail\w*)"),
    "fabric_summary": re.compile(r"healthy|(?P<bad>unhealthy|limited capacity)"),
    "fabric_bandwidth": re.compile(r"full|not degraded|(?P<bad>degraded)"),
    "fabric_incorrect_configuration": re.compile(r"none|false|no|0|(?P<bad>.+)"),
}
#: Begins the metric of a field that sounds like a sign of health, but that no rule knows.
UNKNOWN = "unknown:"
_TEMPERATURES = ("temp_c", "temp_margin_c", "memory_temp_c", "hotspot_temp_c")
#: How tools print values that they could not read.
_UNREADABLE = (
    ("is lost", "lost"),
    ("requires reset", "requires_reset"),
    ("reset required", "requires_reset"),
    ("unknown error", "unknown_error"),
    ("err!", "unknown_error"),
    ("insufficient permission", "denied"),
    ("no permission", "denied"),
    ("not supported", "not_supported"),
    ("unsupported", "not_supported"),
    ("deprecated", "not_supported"),
    ("n/a", "not_supported"),
    ("not found", "not_supported"),
)
_WITH_UNIT = re.compile(r"(-?[0-9.]{1,24}) ?(?:%|x|°?[Cc]|W|MHz|Mhz|us|GB/s|MiB)")
_SET, _CLEAR = ("yes", "active", "true"), ("no", "not active", "false")


def unreadable(value: object) -> str | None:
    """Return why a value is unreadable, or None.

    The reason is lost, requires_reset, unknown_error, denied, not_supported or blank.
    """
    if value is None:
        return "not_supported"
    if isinstance(value, str):
        text = value.strip().lower()[:80]
        if text in ("", "-"):
            return "not_supported"
        for words, why in _UNREADABLE:
            if words in text:
                return why
    if number(value) is None and _is_float(value):
        return "blank"
    return None


def _is_float(value: object) -> bool:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        return False
    try:
        float(value)
    except (ValueError, OverflowError):
        return False
    return True


def amount(value: object) -> float | None:
    """Return a value as a number: "98 %" is one, "[N/A]" gives None."""
    if isinstance(value, str) and (match := _WITH_UNIT.fullmatch(value.strip())):
        value = match[1]
    return number(value)


def flag(value: object) -> bool | None:
    """Return a value as a boolean; None if it is not one."""
    if isinstance(value, bool):
        return value
    if isinstance(value, str) and (word := value.strip().lower()) in (*_SET, *_CLEAR):
        return word in _SET
    count = amount(value)
    return None if count is None else count != 0


def mask(value: object) -> int | None:
    """Parse a bit mask that is printed in decimal or hexadecimal."""
    if isinstance(value, str) and (text := value.strip().lower()[:40]).startswith("0x"):
        try:
            return int(text, 16)
        except ValueError:
            return None
    bits = number(value)
    return int(bits) if bits is not None and 0 <= bits < 2**53 else None


def shows_health(metric: str) -> bool:
    """Return whether a normal value of the metric is evidence of health, unlike a name or the load."""
    kind = metric.partition(":")[0]
    others = ("recovery_action", "throttle", "pcie_width", "fabric_status", "health")
    return kind in FLAGS or kind in COUNTS or kind in WORDS or kind in _TEMPERATURES or kind in others


def is_garbled(metric: str, value: object) -> bool:
    """Return whether a value that the tool could read says something about health that no rule knows."""
    kind = metric.partition(":")[0]
    if metric.startswith(UNKNOWN):
        return flag(value) is not False and str(value).strip().lower() not in ("none", "disabled", "enabled")
    if kind in FLAGS:
        return flag(value) is None
    if kind in COUNTS or kind in _TEMPERATURES:
        return amount(value) is None
    if kind in WORDS:
        return WORDS[kind].fullmatch(str(value).strip().lower()) is None
    if kind == "recovery_action":
        return recovery_value(value) is None
    return kind == "throttle" and mask(value) is None


def is_fault(metric: str, value: object) -> bool:
    """Return whether a value is a set flag, a count of errors, or otherwise not normal."""
    kind = metric.partition(":")[0]
    if why := unreadable(value):
        return why in ("lost", "requires_reset", "unknown_error")
    if kind in WORDS:
        match = WORDS[kind].fullmatch(str(value).strip().lower())
        return match is not None and match["bad"] is not None
    if kind == "recovery_action":
        return bool(recovery_value(value))
    if kind == "link":
        return value == "down"
    if kind == "fabric_status":
        return "success" not in str(value).lower()
    return (kind in FLAGS or kind in COUNTS or kind == "health") and bool(flag(value))
