"""A maintenance window as people write it, in moments. Times are those of the clock on the wall."""

import re
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from gridctl.errors import Refused

_DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_WRITTEN = re.compile(r"(\S+) +([0-9]{2}:[0-9]{2})-([0-9]{2}:[0-9]{2}) +(\S+)")
_FROM_NOW = re.compile(r"now\+([1-9][0-9]{0,3})([smhd])")
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def window(text: str, now_unix_s: float) -> tuple[float, float]:
    """Begin and end; of a weekday's the first that is not over. Raises `Refused`.

    An end that is not after the begin is on the next day. A time that clocks skip is the moment when they do;
    one that comes twice is taken so that the window is the shorter.
    """
    if found := _FROM_NOW.fullmatch(text):
        return now_unix_s, now_unix_s + int(found[1]) * _UNITS_S[found[2]]
    try:
        if not (found := _WRITTEN.fullmatch(text.strip())):
            raise ValueError("it has a day, two times and a zone")
        zone, begin = ZoneInfo(found[4]), time.fromisoformat(found[2])
        end = time.fromisoformat(found[3].replace("24:00", "00:00"))
        for day in _days(found[1], datetime.fromtimestamp(now_unix_s, zone).date()):
            start_unix_s = _moment(datetime.combine(day, begin, zone), fold=1)
            end_unix_s = _moment(datetime.combine(day + timedelta(end <= begin), end, zone), fold=0)
            if end_unix_s > max(now_unix_s, start_unix_s):
                return start_unix_s, end_unix_s
    except (ValueError, ZoneInfoNotFoundError, OSError, OverflowError) as error:
        like = "'Sat 02:00-06:00 Europe/Berlin', '2027-01-09 22:00-04:00 UTC' or 'now+4h'"
        raise Refused("bad-request", f"{text[:80]!a} is no window ({error!s:.80}): write {like}") from None
    raise Refused("bad-request", f"the window {text} is over, or falls into a change of the clocks")


def _days(word: str, today: date) -> list[date]:
    coming = (today + timedelta(days) for days in range(-1, 15))
    named = [day for day in coming if word.lower() in (name := _DAYS[day.weekday()], name[:3])]
    return named or [date.fromisoformat(word)]


def _moment(wall: datetime, fold: int) -> float:
    while wall.astimezone(UTC).astimezone(wall.tzinfo).time() != wall.time():
        wall += timedelta(minutes=1)
    return wall.replace(fold=fold).timestamp()
