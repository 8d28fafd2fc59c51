"""Format quantities for people. The CLI, the console, reports and messages all use these functions.

None and values that are not finite give "unknown". No result has an exponent or a row of leading zeros.
"""

import math
from collections.abc import Callable
from decimal import Decimal
from functools import wraps

UNKNOWN = "unknown"
#: Longer durations come from a wrong clock.
_DURATION_MAX_S = 1e12


def _or_unknown(show: Callable[[float], str]) -> Callable[[float | None], str]:
    @wraps(show)
    def checked(value: float | None) -> str:
        return UNKNOWN if value is None or not math.isfinite(value) else show(value)

    return checked


def amount(value: float, digits: int = 3) -> str:
    """Format a number with so many significant digits, and never an exponent."""
    return format(Decimal(f"{value:.{digits}g}"), ",f")


@_or_unknown
def size(size_bytes: float) -> str:
    """Format bytes in decimal units: "58.7 MB"."""
    if abs(round(size_bytes)) < 1000:
        return f"{round(size_bytes)} B"
    value, units = size_bytes / 1000, ["kB", "MB", "GB", "TB"]
    while abs(round(value, 1)) >= 1000 and units[1:]:
        value, units = value / 1000, units[1:]
    return f"{value:.1f} {units[0]}"


@_or_unknown
def rate(bytes_per_s: float) -> str:
    """Format a bandwidth: "1.2 GB/s"."""
    return f"{size(bytes_per_s)}/s"


@_or_unknown
def duration(time_s: float) -> str:
    """Format a measured or estimated time: "126 ms", "2.5 s", and from ten seconds on like `elapsed`."""
    if time_s <= 0 or time_s >= 9.95:
        return elapsed(time_s)
    if time_s >= 0.9995:
        return f"{time_s:.1f} s"
    return f"{time_s * 1e3:.0f} ms" if time_s >= 0.001 else "<1 ms"


def step_time(time_s: float | None, missing: str = "-") -> str:
    """Format the time of a step finely enough to compare ranks: "250 ms", "1.234 s". 0 is `missing` too."""
    if not time_s or not 0 < time_s < _DURATION_MAX_S:
        return missing
    return f"{amount(time_s, 4)} s" if time_s >= 0.9995 else f"{amount(round(time_s * 1e3, 2))} ms"


@_or_unknown
def elapsed(time_s: float) -> str:
    """Format an age or a countdown in whole seconds, in its two largest units: "3 s", "2 h 05 m"."""
    whole = round(min(max(0.0, time_s), _DURATION_MAX_S))
    if whole < 120:
        return f"{whole} s"
    if whole < 7200:
        return f"{whole // 60} m {whole % 60:02d} s"
    if whole < 172800:
        return f"{whole // 3600} h {whole % 3600 // 60:02d} m"
    return f"{whole // 86400} d {whole % 86400 // 3600:02d} h"


@_or_unknown
def gpu_time(gpu_h: float) -> str:
    """Format GPU-hours in the unit that suits them: "0.2 GPU-s", "12 GPU-min", "1,230 GPU-h"."""
    if not gpu_h or abs(gpu_h) >= 1:
        return f"{amount(gpu_h + 0.0)} GPU-h"
    gpu_s = gpu_h * 3600
    if abs(gpu_s) >= 60:
        return f"{amount(gpu_s / 60, 2)} GPU-min"
    return "<0.1 GPU-s" if abs(gpu_s) < 0.1 else f"{amount(gpu_s, 2)} GPU-s"


@_or_unknown
def money(usd: float) -> str:
    """Format US dollars: "<$0.01", "$4.10", "$265,000"."""
    if 0 < abs(usd) < 0.005:
        return "<$0.01"
    return f"{'-' if usd < 0 else ''}${abs(usd):,.{0 if abs(usd) >= 999.995 else 2}f}"


@_or_unknown
def share(part: float) -> str:
    """Format a share or a probability without rounding it to none or all: "97.7 %", "<0.1 %"."""
    return "<0.1 %" if 0 < part < 0.001 else ">99.9 %" if 0.999 < part < 1 else f"{100 * part:.1f} %"


ASSUMED_USD_PER_GPU_H = 2.5
AT_ASSUMED = f"at an assumed {money(ASSUMED_USD_PER_GPU_H)}/GPU-h"
ASSUMED = f"{AT_ASSUMED}; set price_usd_per_gpu_h in policy.toml"


def dollars(gpu_h: float, usd: float | None) -> str:
    """Format a cost in a table that says elsewhere whether the price is assumed. `usd` is then None."""
    return money(gpu_h * ASSUMED_USD_PER_GPU_H if usd is None else usd)


def priced(gpu_h: float, usd: float | None) -> str:
    """Format a cost. `usd` is None if no price was set."""
    return dollars(gpu_h, usd) + (f" {AT_ASSUMED}" if usd is None else "")
