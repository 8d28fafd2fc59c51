"""Describe a job's first failure: who failed, with what and where in the code, and who merely followed."""

import re
from collections.abc import Iterable, Iterator, Sequence

from gridctl.diagnose.input.fields import bare
from gridctl.diagnose.input.pieces import Line
from gridctl.diagnose.input.prefilter import form_of
from gridctl.diagnose.input.text import lines_with, sought
from gridctl.diagnose.job.decorations import without_bar
from gridctl.diagnose.job.endings import Sign, summaries
from gridctl.diagnose.job.places import Place
from gridctl.diagnose.job.unknown import origin_of_exception
from gridctl.model.health.diagnosis import FirstFailure, InputText
from gridctl.rules.diagnosis import clean

_FRAME_WORDS = sought('File "')
_FRAME = re.compile(r'File "(?P<file>[^"]{1,500})", line (?P<line>[0-9]{1,9}),? in (?P<function>\S{1,200})')
_ACTOR_WORDS = sought("class_name: ", "pid: ", "ip: ")
_ACTOR_FIELD = re.compile(r"\s+(class_name|pid|ip): ([\w.:-]{1,100})\s*")
#: How many lines a frame may be from its exception: alone, and among the lines of other ranks.
_NEAR_LINES, _INTERLEAVED_LINES = 8, 400
#: The launcher's SIGTERM, and the watchdog's SIGABRT.
_STOPPED = ("-15", "-6")
_PLACES_MAX = 65_536
_LISTED_MAX = 1024


class Witnesses:
    """The processes that reported anything. `waiting`: the rules of those that only lost a peer."""

    def __init__(self, waiting: Iterable[str]) -> None:
        self._waiting = frozenset(waiting)
        self._first: dict[Place, Sign] = {}

    def noting(self, signs: Iterable[Sign]) -> Iterator[Sign]:
        """Yield the signs, and keep the first of each process."""
        for sign in signs:
            known = self._first.get(sign.place)
            if sign.line.number < known.line.number if known else len(self._first) < _PLACES_MAX:
                self._first[sign.place] = sign
            yield sign

    def describe(self, first: Sign, inputs: Sequence[InputText]) -> FirstFailure:
        """Return the description of a failure, completed from the launcher's summary and the traceback."""
        entries = [entry for input_text in inputs for entry in summaries(input_text)]
        roots = [entry for entry in entries if entry.root]
        place = first.place
        if place.rank is None and len(roots) == 1 and place.host in ("", roots[0].place.host):
            place = roots[0].place
        named = (*self._first, *(entry.place for entry in entries))
        hosts = {other.rank: other.host for other in named if other.host and other.rank is not None}
        codes = {entry.place.rank: entry.code for entry in entries if entry.place.rank is not None}
        alike, followed = self._others(first, place.rank)
        followed += [one.place for one in entries if one.code in _STOPPED and one.place.rank != place.rank]
        return FirstFailure(
            rank=place.rank,
            host=clean(place.host or hosts.get(place.rank, "")) or None,  # type: ignore[arg-type]
            error=clean(" ".join(without_bar(first.line).split())),
            frame=_last_frame(first.line, inputs),
            exit_code=clean(codes.get(place.rank, "")) or None,  # type: ignore[arg-type]
            file=clean(first.line.source.name),
            line=first.line.number or None,
            own=first.rule not in self._waiting,
            alike=_names(alike, set()),
            followed=_names(followed, set(_names(alike, set()))),
        )

    def _others(self, first: Sign, rank: int | None) -> tuple[list[Place], list[Place]]:
        """Return the other processes that had the same error of their own, and those that only waited."""
        others = {
            other: sign
            for other, sign in self._first.items()
            if other != first.place and (other.rank is None or other.rank != rank) and str(other)
        }
        form = form_of(bare(first.line))
        alike = [other for other, sign in others.items() if form_of(bare(sign.line)) == form]
        waited = [other for other, sign in others.items() if sign.rule in self._waiting]
        return [] if first.rule in self._waiting else alike, waited


def dead_actor(error: Line, inputs: Sequence[InputText]) -> dict[str, str]:
    """Return the class, pid and address that Ray lists below the exception for a dead actor."""
    return {
        field[1]: field[2]
        for input_text in inputs
        if input_text.name == error.source.name
        for line in lines_with(input_text, *_ACTOR_WORDS)
        if line.source is error.source
        and 0 < line.number - error.number <= _NEAR_LINES
        and (field := _ACTOR_FIELD.fullmatch(line))
    }


def _names(places: Sequence[Place], without: set[str]) -> list[str]:
    """Name processes by their rank, else by their host or task."""
    ranks = sorted({place.rank for place in places if place.rank is not None})
    others = sorted({clean(place) for place in places if place.rank is None})
    names = (*(f"rank {rank}" for rank in ranks), *others)
    return [name for name in names if name not in without][:_LISTED_MAX]


def _last_frame(error: Line, inputs: Sequence[InputText]) -> str | None:
    """Return the innermost frame: above an exception, below the headline of Python's fault handler."""
    below = "Fatal Python error" in error
    if not error.number or not (below or origin_of_exception(error)):
        return None
    who = (error.host, error.origin.rank, error.origin.task)
    reach = _NEAR_LINES if who == ("", None, None) else _INTERLEAVED_LINES
    near = [
        (distance, frame)
        for input_text in inputs
        if input_text.name == error.source.name
        for line in lines_with(input_text, *_FRAME_WORDS)
        if 0 < (distance := (line.number - error.number) * (1 if below else -1)) <= reach
        and line.source is error.source
        and (line.host, line.origin.rank, line.origin.task) == who
        and (frame := _FRAME.search(line))
    ]
    if not near:
        return None
    frame = min(near, key=lambda pair: pair[0])[1]
    return clean(f"{frame['file'][-160:]}:{frame['line']} in {frame['function']}")
