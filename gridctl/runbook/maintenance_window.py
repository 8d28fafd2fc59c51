"""Parse a maintenance window, given in wall-clock time, into Unix times."""

import re
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from gridctl.errors import Refused

_DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_WRITTEN = re.compile(r"(\S+) +([0-9]{2}:[0-9]{2})-([0-9]{2}:[0-9]{2}) +(\S+)")
_FROM_NOW = re.compile(r"now\+([1-9][0-9]{0,3})([smhd])")
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def window(text: str, now_unix_s: float) -> tuple[float, float]:
    """Return start and end; for a weekday, those of the first window that is not over. Raises `Refused`.

    An end that is not after the start is on the next day. At a clock change, a skipped time means the moment
    of the change, and a repeated time is resolved to give the shorter window.
    """
    if found := _FROM_NOW.fullmatch(text):
        return now_unix_s, now_unix_s + int(found[1]) * _UNITS_S[found[2]]
    try:
        if not (found := _WRITTEN.fullmatch(text.strip())):
            raise ValueError("expected a day, two times and a time zone")
        zone, begin = ZoneInfo(found[4]), time.fromisoformat(found[2])
        end = time.fromisoformat(found[3].replace("24:00", "00:00"))
        for day in _days(found[1], datetime.fromtimestamp(now_unix_s, zone).date()):
            start_unix_s = _moment(datetime.combine(day, begin, zone), fold=1)
            end_unix_s = _moment(datetime.combine(day + timedelta(end <= begin), end, zone), fold=0)
            if end_unix_s > max(now_unix_s, start_unix_s):
                return start_unix_s, end_unix_s
    except (ValueError, ZoneInfoNotFoundError, OSError, OverflowError) as error:
        like = "'Sat 02:00-06:00 Europe/Berlin', '2027-01-09 22:00-04:00 UTC' or 'now+4h'"
        raise Refused("bad-request", f"invalid window {text[:80]!a} ({error!s:.80}): use {like}") from None
    raise Refused("bad-request", f"the window {text} is over, or falls within a clock change")


def _days(word: str, today: date) -> list[date]:
    coming = (today + timedelta(days) for days in range(-1, 15))
    named = [day for day in coming if word.lower() in (name := _DAYS[day.weekday()], name[:3])]
    return named or [date.fromisoformat(word)]


def _moment(wall: datetime, fold: int) -> float:
    while wall.astimezone(UTC).astimezone(wall.tzinfo).time() != wall.time():
        wall += timedelta(minutes=1)
    return wall.replace(fold=fold).timestamp()
