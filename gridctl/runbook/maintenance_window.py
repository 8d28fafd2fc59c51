"""Parse a maintenance window, given in wall-clock time, into Unix times."""

import re
from collections.abc import Iterator
from datetime import UTC, date, datetime, time, timedelta
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from gridagent.common import duration
from gridctl.errors import Refused

_DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
_TIME = r"([0-9]{1,2}:[0-9]{2}(?::[0-9]{2})?)"
_WRITTEN = re.compile(rf"(\S.*?) {_TIME} ?[-–] ?{_TIME} (\S+)")
_FROM_NOW = re.compile(r"now ?\+(.+)", re.IGNORECASE)
_CHARS_MAX = 1000
_FROM_NOW_S_MAX = 9999 * 86400


class InvalidWindow(Refused):
    """The text is not a window at all, as opposed to one that is over."""

    def __init__(self, text: str, why: object) -> None:
        like = "'Sat,Sun 02:00-06:00 Europe/Berlin', '2027-01-09 22:00-04:00 UTC' or 'now+4h'"
        super().__init__("bad-request", f"invalid window {text[:80]!a} ({why!s:.90}): use {like}")


def window(text: str, now_unix_s: float, needs_s: float = 0.0) -> tuple[float, float]:
    """Return start and end of the first window that has `needs_s` left. Raises `Refused`.

    If none has, return the first that is not over.
    An end that is not after the start is on the next day, and windows that touch are one. At a clock change,
    a skipped time means the moment of the change, and a repeated time is resolved to give the shorter window.
    """
    try:
        if len(text) > _CHARS_MAX:
            raise ValueError(f"longer than {_CHARS_MAX} characters")
        spans = [
            span for span in _spans(" ".join(text.split()), now_unix_s) if span[1] > max(now_unix_s, span[0])
        ]
    except (ValueError, ZoneInfoNotFoundError, OSError, OverflowError) as error:
        raise InvalidWindow(text, error) from None
    if not spans:
        raise Refused("bad-request", f"the window {text} is over, or falls within a clock change")
    windows = _joined(spans)
    roomy = (span for span in windows if max(span[0], now_unix_s) + needs_s <= span[1])
    return next(roomy, windows[0])


def _joined(spans: list[tuple[float, float]]) -> list[tuple[float, float]]:
    windows = spans[:1]
    for start_unix_s, end_unix_s in spans[1:]:
        if start_unix_s == windows[-1][1]:
            windows[-1] = (windows[-1][0], end_unix_s)
        else:
            windows.append((start_unix_s, end_unix_s))
    return windows


def _spans(text: str, now_unix_s: float) -> Iterator[tuple[float, float]]:
    if found := _FROM_NOW.fullmatch(text):
        if not 0 < (lasts_s := float(duration.parse_s(found[1]))) <= _FROM_NOW_S_MAX:
            raise ValueError("it must last more than 0 s and less than 10,000 days")
        yield now_unix_s, now_unix_s + lasts_s
        return
    if not (found := _WRITTEN.fullmatch(text)):
        raise ValueError("expected days, two times and a time zone")
    zone = ZoneInfo("UTC" if found[4].upper() in ("UTC", "Z") else found[4])
    begin, end = _time(found[2]), _time(re.sub("^24:00(:00)?$", "00:00", found[3]))
    for day in _days(found[1], datetime.fromtimestamp(now_unix_s, zone).date()):
        yield (
            _moment(datetime.combine(day, begin, zone), fold=1),
            _moment(datetime.combine(day + timedelta(end <= begin), end, zone), fold=0),
        )


def _time(text: str) -> time:
    return time.fromisoformat(f"0{text}" if text[1] == ":" else text)


def _days(text: str, today: date) -> list[date]:
    """Return the dates that a list of dates, weekdays and ranges of weekdays names, in order."""
    coming = [today + timedelta(days) for days in range(-1, 15)]
    named: set[date] = set()
    for word in re.sub(" ?[-–] ?", "-", text.lower()).replace(",", " ").split():
        if word[0].isdigit():
            named.add(date.fromisoformat(word))
            continue
        first, dash, last = word.partition("-")
        start, stop = _weekday(first), _weekday(last if dash else first)
        named.update(day for day in coming if (day.weekday() - start) % 7 <= (stop - start) % 7)
    if not named:
        raise ValueError("expected a day")
    return sorted(named)


def _weekday(word: str) -> int:
    for number, name in enumerate(_DAYS):
        if len(word) >= 3 and name.startswith(word):
            return number
    raise ValueError(f"unknown day {word!a}")


def _moment(wall: datetime, fold: int) -> float:
    while wall.astimezone(UTC).astimezone(wall.tzinfo).time() != wall.time():
        wall += timedelta(minutes=1)
    return wall.replace(fold=fold).timestamp()
