"""Moments as the console writes them: always by UTC, beside it by the clock on the wall here."""

import time

_FOREVER = 253402300800.0  #: the year 10000: no clock has told that


def moment(t_unix_s: float) -> str:
    """Date and time by UTC, and the local time with its zone."""
    if not _told(t_unix_s):
        return "-"
    utc, here = time.gmtime(t_unix_s), time.localtime(t_unix_s)
    return f"{time.strftime('%Y-%m-%d %H:%M:%S UTC', utc)} ({time.strftime('%H:%M:%S %z', here)})"


def utc(t_unix_s: float) -> str:
    """Date and time by UTC alone."""
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(t_unix_s)) if _told(t_unix_s) else "-"


def day(t_unix_s: float) -> str:
    """The day by UTC."""
    return time.strftime("%Y-%m-%d UTC", time.gmtime(t_unix_s)) if _told(t_unix_s) else "no time"


def clock(t_unix_s: float) -> str:
    """The time of the day by UTC and, if that is another one, here."""
    if not _told(t_unix_s):
        return "-"
    utc, here = time.gmtime(t_unix_s), time.localtime(t_unix_s)
    local = "" if here.tm_gmtoff == 0 else time.strftime(" (%H:%M:%S %z)", here)
    return time.strftime("%H:%M:%SZ", utc) + local


def _told(t_unix_s: float) -> bool:
    return 0 < t_unix_s < _FOREVER


def length(seconds: float) -> str:
    """A length of time in the two largest units that matter."""
    whole = round(min(max(0.0, seconds), 1e12))
    if whole < 120:
        return f"{whole} s"
    if whole < 7200:
        return f"{whole // 60} m {whole % 60:02d} s"
    if whole < 172800:
        return f"{whole // 3600} h {whole % 3600 // 60:02d} m"
    return f"{whole // 86400} d {whole % 86400 // 3600:02d} h"
