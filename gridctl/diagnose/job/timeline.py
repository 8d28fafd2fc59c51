"""Put the failures of a job's log in order, and find out after which of them training went on."""

import re
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import accumulate

import msgspec

from gridctl.diagnose.input.text import pieces_of
from gridctl.diagnose.job.endings import Sign
from gridctl.model.health.diagnosis import InputText

_MONTHS = "JanFebMarAprMayJunJulAugSepOctNovDec"
_DAYS_BEFORE = (0, *accumulate((31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30)))
_YEAR_S = 366 * 86400
#: ISO 8601 and its relatives, glog (torch omits the month's leading zero), and syslog or dmesg -T.
_TIME = re.compile(
    r"(?:\b20[0-9]{2}[-/](?P<iso>[01][0-9])[-/]|\b[IWEF](?P<glog>[01][0-9])|\b(?P<name>[A-Z][a-z]{2}) {1,2})"
    r"(?P<day>[0-3]?[0-9])[T_ ](?P<h>[0-2][0-9]):(?P<m>[0-5][0-9]):(?P<s>[0-6][0-9])"
)
_GLOG = re.compile(r"\b([IWEF])([1-9][0-9]{2} )")
_LOSS = re.compile(r"loss\w{0,20}[\"']?[ :=]{1,4}[\"']?-?[0-9]", re.IGNORECASE)
_STEP = re.compile(
    r"(?:step|iter(?:ation)?|batch|updates)s?[\"']?[ :=\[#]{1,12}([0-9]{1,12})|\b([0-9]{1,12})/ *[0-9]"
    r"|'epoch': ([0-9]{1,6}(?:\.[0-9]{1,9})?)",
    re.IGNORECASE,
)
_RATE = re.compile(r"(?:tokens|samples)(?:/s|_per_s| per s)|elapsed time|step[ _]time|TFLOP", re.IGNORECASE)
#: Of each rule, so many first and so many last lines of an input are put in order.
_SIGNS_MAX = 64
#: How far from a line without a time its neighbours are searched for one.
_NEAR_LINES = 100
_CHARS_MAX = 600


class Failure(msgspec.Struct):
    """A sign with its place in time. Times are seconds since New Year, as most logs omit the year."""

    sign: Sign
    earliest_s: int | None = None
    latest_s: int | None = None

    def before(self, other: "Failure", by_s: float) -> bool:
        """Return whether the times prove that this happened more than `by_s` before `other`."""
        if self.latest_s is None or other.earliest_s is None:
            return False
        return (other.earliest_s - self.latest_s + _YEAR_S // 2) % _YEAR_S - _YEAR_S // 2 > by_s


class Episode(msgspec.Struct):
    """The failures of one input between which training made no progress."""

    failures: list[Failure]
    survived: bool = False  #: training went on afterwards


def episodes(input_text: InputText, signs: Iterable[Sign]) -> list[Episode]:
    """Return the episodes of an input, in its order."""
    failures = [Failure(sign) for sign in _thinned(signs)]
    for failure in failures:
        line = failure.sign.line
        failure.earliest_s = failure.latest_s = next(
            _times((failure.sign.stamp, line.origin.stamp, line)), None
        )
    if not any(failure.sign.line.number for failure in failures):  # lines inside JSON records
        return [Episode(failures)] if failures else []
    found: list[Episode] = []
    waiting = deque(failures)
    steps: set[float] = set()  # since the last failure
    for piece in pieces_of(input_text):
        lines: list[str] = []
        stamped: list[str] = []
        at = 0
        while True:
            end = bisect_left(piece.numbers, waiting[0].sign.line.number) if waiting else len(piece.numbers)
            searching = bool(found) and not found[-1].survived
            inside = end < len(piece.numbers) - piece.endswith("\n")
            lines = lines or (piece.split("\n") if searching or inside else [])
            if searching:
                found[-1].survived = _goes_on(lines[at:end], steps)
            if not inside:
                break
            failure = waiting.popleft()
            _bound(failure, stamped := stamped or (piece.raw or piece).split("\n"), end)
            if not found or found[-1].survived:
                found.append(Episode([]))
            found[-1].failures.append(failure)
            at, steps = end + 1, set()
    return found


def time_s(text: str) -> int | None:
    """Return the first time in a line, in seconds since New Year."""
    match = _TIME.search(_GLOG.sub(r"\g<1>0\2", text[:200]))
    if match is None:
        return None
    month = _MONTHS.find(match["name"]) // 3 + 1 if match["name"] else int(match["iso"] or match["glog"])
    if not 1 <= month <= 12:
        return None
    hours = (_DAYS_BEFORE[month - 1] + int(match["day"])) * 24 + int(match["h"])
    return hours * 3600 + int(match["m"]) * 60 + int(match["s"])


def _thinned(signs: Iterable[Sign]) -> list[Sign]:
    kept: dict[str, tuple[list[Sign], deque[Sign]]] = {}
    for sign in signs:
        first, last = kept.get(sign.rule) or kept.setdefault(sign.rule, ([], deque(maxlen=_SIGNS_MAX)))
        (first if len(first) < _SIGNS_MAX else last).append(sign)
    chosen = (sign for parts in kept.values() for part in parts for sign in part)
    return sorted(chosen, key=lambda sign: sign.line.number)


def reports_step(line: str) -> bool:
    """Return whether a line is a training's report of a step."""
    head = line[:_CHARS_MAX]
    return bool(_STEP.search(head) and (_LOSS.search(head) or _RATE.search(head)))


def _goes_on(lines: Iterable[str], steps: set[float]) -> bool:
    """Return whether two different steps were logged. A slower rank may still log the last one."""
    for line in lines:
        if (step := _STEP.search(line, 0, _CHARS_MAX)) and reports_step(line):
            steps.add(float(step[step.lastindex or 0]))
            if len(steps) > 1:
                return True
    return False


def _bound(failure: Failure, lines: list[str], at: int) -> None:
    """Give a line without a time, such as an exception, the times of its neighbours as bounds."""
    if failure.earliest_s is None:
        failure.earliest_s = next(_times(reversed(lines[max(0, at - _NEAR_LINES) : at])), None)
        failure.latest_s = next(_times(lines[at + 1 : at + _NEAR_LINES]), None)


def _times(lines: Iterable[str]) -> Iterator[int]:
    return (t_s for t_s in map(time_s, lines) if t_s is not None)
