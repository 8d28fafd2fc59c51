"""Lay a maintenance out in time: what has happened to each node, and what is forecast. Pure."""

import math
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby, pairwise

from gridctl.model.maintenance import ACTIVE, OUT, Maintenance, MaintenanceEntry

#: The operator's word for each phase of `OUT`.
STEPS = dict(zip(OUT, ("swap", "drain", "work", "test", "return", "return"), strict=True))
_TICKS_S = (1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21600, 43200)
_DAY_S = 86400


@dataclass(frozen=True)
class Span:
    """The time that a node spends in one of `STEPS`."""

    step: str
    start_unix_s: float
    end_unix_s: float
    forecast: bool = False


@dataclass(frozen=True)
class Lane:
    """One node's line of the timeline."""

    entry: MaintenanceEntry
    spans: tuple[Span, ...]
    status: str
    tone: str


@dataclass(frozen=True)
class Axis:
    """The stretch of time that is drawn."""

    start_unix_s: float = 0.0
    end_unix_s: float = 1.0

    def cell(self, t_unix_s: float, width: int) -> int:
        """Return the cell of a moment, which may lie outside `range(width)`."""
        return math.floor((t_unix_s - self.start_unix_s) / (self.end_unix_s - self.start_unix_s) * width)

    def ruler(self, width: int, tick: str) -> str:
        """Return `width` cells with round times in UTC, each after a `tick` at its place."""
        cell_s = (self.end_unix_s - self.start_unix_s) / max(1, width)
        fitting = (every_s for every_s in _TICKS_S if every_s >= cell_s * (11 if every_s < 60 else 8))
        every_s = next(fitting, math.ceil(cell_s * 8 / _DAY_S) * _DAY_S)
        form, line = "%H:%M:%S" if every_s < 60 else "%H:%M" if every_s < _DAY_S else "%m-%d", ""
        for t_unix_s in range(
            math.ceil(self.start_unix_s / every_s) * every_s, int(self.end_unix_s), every_s
        ):
            longer = (
                line.ljust(self.cell(t_unix_s, width)) + tick + time.strftime(form, time.gmtime(t_unix_s))
            )
            line = longer if len(longer) <= width else line
        return line.ljust(width)

    def runs(self, spans: tuple[Span, ...], width: int) -> list[tuple[Span | None, int]]:
        """Divide `width` cells among spans and gaps (None). Even a brief span gets a cell."""
        cells: list[Span | None] = []
        for span in spans:
            cells += [None] * (min(width - 1, self.cell(span.start_unix_s, width)) - len(cells))
            cells += [span] * max(1, min(width, self.cell(span.end_unix_s, width)) - len(cells))
        return [(span, len(list(same))) for span, same in groupby((cells + [None] * width)[:width])]


def lanes(maintenance: Maintenance, now_unix_s: float) -> list[Lane]:
    """Return a lane for each node. Waiting nodes keep their planned order and follow those that are out."""
    entries = maintenance.entries
    begun = {entry.node: tuple(_begun(maintenance, entry, now_unix_s)) for entry in entries}
    queue = {v.node: v.at_unix_s for v in entries if v.phase == "waiting" and v.at_unix_s}
    if maintenance.state in ("ending", "ended", "done"):
        queue = {}
    ends = (span.end_unix_s for v in entries if v.phase in OUT for span in begun[v.node][-1:])
    shift_s = min(ends, default=max(now_unix_s, maintenance.start_unix_s)) - min(queue.values(), default=0.0)
    found = []
    for entry in entries:
        spans = begun[entry.node]
        if entry.node in queue:
            spans = tuple(_forecast(maintenance, queue[entry.node] + shift_s))
        found.append(Lane(entry, spans, *_status(maintenance, entry, spans)))
    return found


def axis(maintenance: Maintenance, found: list[Lane]) -> Axis:
    """Return the whole window, or only its busy part if the bars would take less than half of it."""
    spans = [span for lane in found for span in lane.spans]
    first = min((span.start_unix_s for span in spans), default=maintenance.start_unix_s)
    last = max((span.end_unix_s for span in spans), default=maintenance.end_unix_s)
    fills = last - first >= (maintenance.end_unix_s - first) / 2
    last = max(last, maintenance.end_unix_s) if fills else last
    return Axis(first, last + max(1.0, (last - first) / 16))


def _begun(maintenance: Maintenance, entry: MaintenanceEntry, now_unix_s: float) -> Iterator[Span]:
    now_unix_s = max(now_unix_s, entry.at_unix_s)
    for (phase, start), (_, end) in pairwise([*entry.entered, ("", now_unix_s)]):
        if phase in OUT and (phase != "leaving" or entry.jobs or entry.swaps):
            yield Span(STEPS[phase], start, end)
    if entry.phase in ("leaving", "draining", "working"):
        began_unix_s = entry.entered[0][1] if entry.entered else entry.at_unix_s
        yield from _forecast(maintenance, now_unix_s, worked_s=now_unix_s - began_unix_s)
    elif entry.phase == "testing" and (end := entry.at_unix_s + maintenance.terms.soak_s) > now_unix_s:
        yield Span("test", now_unix_s, end, forecast=True)


def _forecast(maintenance: Maintenance, at_unix_s: float, worked_s: float = 0.0) -> Iterator[Span]:
    test_unix_s = at_unix_s + max(0.0, maintenance.terms.work_s - worked_s)
    if test_unix_s > at_unix_s:
        yield Span("work", at_unix_s, test_unix_s, forecast=True)
    yield Span("test", test_unix_s, test_unix_s + maintenance.terms.soak_s, forecast=True)


def _status(maintenance: Maintenance, entry: MaintenanceEntry, spans: tuple[Span, ...]) -> tuple[str, str]:
    if entry.awaits_person:
        return "YOUR TURN", "warn"
    if entry.phase in OUT:
        return STEPS[entry.phase], "accent"
    if entry.phase != "waiting":
        ends = {"renewed": ("serviced", "good"), "left": ("skipped", "warn")}
        return ends.get(entry.phase, (entry.phase, "bad"))
    if maintenance.state == "ending" or maintenance.state not in ("planned", *ACTIVE):
        return "not started", "dim"
    if entry.blocked:
        return "BLOCKED", "warn" if spans else "bad"
    if spans and spans[-1].end_unix_s > maintenance.end_unix_s:
        return "may not fit", "warn"
    return "waiting", ""
