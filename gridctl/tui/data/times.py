"""Format times for the console: always in UTC, with the local time beside it."""

import time

_FOREVER = 253402300800.0  #: the year 10000; no real timestamp is this large


def moment(t_unix_s: float) -> str:
    """Format the date and time in UTC, and the local time with its zone."""
    if not _is_valid(t_unix_s):
        return "-"
    utc, local = time.gmtime(t_unix_s), time.localtime(t_unix_s)
    return f"{time.strftime('%Y-%m-%d %H:%M:%S UTC', utc)} ({time.strftime('%H:%M:%S %z', local)})"


def utc(t_unix_s: float) -> str:
    """Format the date and time in UTC only."""
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(t_unix_s)) if _is_valid(t_unix_s) else "-"


def day(t_unix_s: float) -> str:
    """Format the date in UTC."""
    return time.strftime("%Y-%m-%d UTC", time.gmtime(t_unix_s)) if _is_valid(t_unix_s) else "unknown date"


def clock(t_unix_s: float) -> str:
    """Format the time of day in UTC and, if it differs, in local time."""
    if not _is_valid(t_unix_s):
        return "-"
    utc, here = time.gmtime(t_unix_s), time.localtime(t_unix_s)
    local = "" if here.tm_gmtoff == 0 else time.strftime(" (%H:%M:%S %z)", here)
    return time.strftime("%H:%M:%SZ", utc) + local


def _is_valid(t_unix_s: float) -> bool:
    return 0 < t_unix_s < _FOREVER
