"""Book each second of a job to one use, from the steps of one rank and what the journal says about them."""

import functools
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from math import inf
from statistics import median
from typing import Literal, NamedTuple

import msgspec

#: A step this many times the usual, and this much longer, did something besides training.
LONG_STEP_FACTOR, LONG_STEP_S = 3.0, 1.0
#: A mean step time within this factor of the usual one is ordinary.
PACE_FACTOR = 1.05
#: A dead job that starts again later than this was not being waited for.
RESTART_WITHIN_S = 86_400.0
_SKEW_MAX_S = 60.0
_PACE_STEPS = 16
_BASELINE_STEPS = 200


class Step(NamedTuple):
    """A row of `progress`. Steps between two rows may be missing."""

    t_unix_s: float
    step: int
    step_s: float
    gpus: float
    checkpoint_s: float | None = None  #: a running total
    startup_s: float | None = None


class Event(NamedTuple):
    """Something that explains lost time."""

    kind: Literal["swap", "recovery", "grow", "aborted", "stall", "death", "saved", "straggler"]
    from_unix_s: float
    until_unix_s: float
    step: int | None = None  #: the step that it delayed
    gpus: float | None = None  #: of a handover: the job's size


class Placement(NamedTuple):
    """A time in which a node held GPUs for a job."""

    from_unix_s: float
    until_unix_s: float
    gpus: float


class Account(msgspec.Struct, kw_only=True):
    """The GPU-hours of one job."""

    gpu_h: dict[str, float] = {}  #: by use
    doubt_gpu_h: dict[str, float] = {}  #: by how much each may be off, since step times vary
    swaps: int = 0
    recoveries: int = 0
    swap_gpus: float = 0.0  #: the job's size, summed over its swaps
    recovery_gpus: float = 0.0
    handover_gpu_h: float = 0.0  #: what swaps and recoveries lost


class Ledger(msgspec.Struct, frozen=True, kw_only=True):
    """A period's GPU-hours. `Ledger()` stands for no record."""

    from_unix_s: float = 0.0
    until_unix_s: float = 0.0
    job: str = ""  #: "": the fleet
    jobs: dict[str, Account] = {}
    spare_gpu_h: float = 0.0
    idle_gpu_h: float = 0.0  #: of nodes with neither a rank nor a spare
    broken_gpu_h: float = 0.0  #: of such nodes while they were out after a fault
    #: By job: the hours of the GPUs that it lacked. It did not hold them, so no use has them.
    missing_gpu_h: dict[str, float] = {}
    quorum_jobs: list[str] = []  #: of `jobs`: their ranks do not move in step, as the accounts assume

    @property
    def is_empty(self) -> bool:
        return not (self.jobs or self.spare_gpu_h or self.idle_gpu_h or self.broken_gpu_h)


def uncovered_s(span: tuple[float, float], covers: Iterable[tuple[float, float]]) -> float:
    """Return the length of the part of `span` that lies in none of `covers`."""
    (at_s, end_s), free_s = span, 0.0
    for from_s, until_s in sorted(covers):
        free_s += max(0.0, min(from_s, end_s) - at_s)
        at_s = max(at_s, until_s)
    return free_s + max(0.0, end_s - at_s)


def account(
    steps: Sequence[Step],
    events: Sequence[Event] = (),
    placements: Sequence[Placement] = (),
    period: tuple[float, float] = (-inf, inf),
) -> Account:
    """Return a job's account for a period. `steps` are in order of time, and include those outside of it."""
    books = _Books(steps, events, period)
    books.run(placements)
    return books.account


class _Books:
    def __init__(self, steps: Sequence[Step], events: Sequence[Event], period: tuple[float, float]) -> None:
        self.account = Account()
        self._steps, self._period = steps, period
        self._times = [step.t_unix_s for step in steps]
        self._launches = [0, *(i for i, step in enumerate(steps) if i and step.startup_s is not None)]
        self._paces = functools.cache(self._pace_of)
        self._reached = -1  #: the highest step so far
        self._rolled_back = False  #: a recovery, not a restart, is the reason for repeating steps
        self._repeats = "repeated_steps"  #: the use of steps up to `_reached`
        self._events: dict[int, list[Event]] = defaultdict(list)  #: by the row that follows them
        self._healthy_pace_s: dict[int, float] = {}  #: for rows with a straggler
        for event in sorted(events, key=lambda one: one.from_unix_s):
            if event.kind == "straggler":
                self._mark_straggler(event)
            else:
                self._events[self._row_of(event)].append(event)

    def run(self, placements: Sequence[Placement]) -> None:
        for row in range(len(self._steps)):
            if not row or self._steps[row].startup_s is not None:
                self._launch(row, placements)
            else:
                self._advance(row)
        self._without_steps(len(self._steps), inf, placements)
        for row in {0, len(self._steps)}:
            for event in self._events.get(row, ()):
                self._count_without_steps(event)

    def _row_of(self, event: Event) -> int:
        """Find an event's row by its step if possible, since clocks differ."""
        by_time = bisect_left(self._times, (event.from_unix_s + event.until_unix_s) / 2)
        if event.step is None:
            return by_time
        first = max(1, bisect_left(self._times, event.from_unix_s - _SKEW_MAX_S))
        last = min(len(self._steps), bisect_left(self._times, event.until_unix_s + _SKEW_MAX_S) + 1)
        rows = [
            row
            for row in range(first, last)
            if min(self._steps[row - 1].step + 1, self._steps[row].step)
            <= event.step
            <= self._steps[row].step
        ]
        return min(rows, key=lambda row: abs(row - by_time), default=by_time)

    def _launch_of(self, row: int) -> tuple[int, int]:
        at = bisect_right(self._launches, row)
        return self._launches[at - 1], self._launches[at] if at < len(self._launches) else len(self._steps)

    def _mark_straggler(self, event: Event) -> None:
        first = bisect_left(self._times, event.from_unix_s)
        begin, end = self._launch_of(first)
        if before := self._steps[max(begin, first - _BASELINE_STEPS) : first]:
            pace_s = median(step.step_s for step in before)
            for row in range(first, min(end, bisect_right(self._times, event.until_unix_s))):
                self._healthy_pace_s.setdefault(row, pace_s)

    def _pace(self, row: int) -> tuple[float, float]:
        """Return the usual step time around a row, and its spread."""
        (begin, end), block = self._launch_of(row), row - row % _PACE_STEPS
        return self._paces(max(begin, block - _PACE_STEPS), min(end, block + 2 * _PACE_STEPS))

    def _pace_of(self, begin: int, end: int) -> tuple[float, float]:
        times_s = sorted(
            step.step_s
            for row in range(begin, end)
            if (step := self._steps[row]).startup_s is None and row not in self._events
        ) or [min(step.step_s for step in self._steps[begin:end])]
        pace_s = times_s[(len(times_s) - 1) // 2]
        # 90 % of a normal distribution lie within 2.44 median absolute deviations.
        return pace_s, 2.44 * median(abs(time_s - pace_s) for time_s in times_s)

    def _launch(self, row: int, placements: Sequence[Placement]) -> None:
        step, last_s = self._steps[row], self._times[row - 1] if row else -inf
        began_s = max(last_s, step.t_unix_s - (step.startup_s or step.step_s))
        died = any(event.kind in ("death", "stall") for event in self._events.get(row, ()))
        if died and began_s - last_s <= RESTART_WITHIN_S:
            self._book("stalled", last_s, began_s, self._steps[row - 1].gpus)
        else:
            self._without_steps(row, began_s, placements)
            if not step.step:  # a new job under an old name
                self._reached = -1
        # A script that loads its own checkpoint may count from 0 again, and repeat nothing.
        self._repeats = "unknown" if not step.step and self._reached >= 0 else "repeated_steps"
        self._rolled_back = False
        pace_s, spread_s = self._pace(row)
        working_s = max(began_s, step.t_unix_s - min(pace_s, step.step_s))
        use = "unknown" if step.startup_s is None and step.step else "start_up"
        self._book(use, began_s, working_s, step.gpus, spread_s)
        self._work(step, 1, working_s, spread_s)

    def _without_steps(self, row: int, until_s: float, placements: Sequence[Placement]) -> None:
        """Book the time before a row in which ranks were in place."""
        last_s = self._times[row - 1] if row else -inf
        stalled = row and any(event.kind in ("death", "stall") for event in self._events.get(row, ()))
        for held in placements:
            span = max(last_s, held.from_unix_s), min(until_s, held.until_unix_s)
            self._book("stalled" if stalled else "unknown", *span, held.gpus)

    def _advance(self, row: int) -> None:
        before, step, events = self._steps[row - 1], self._steps[row], self._events.get(row, [])
        count, (pace_s, spread_s) = max(1, step.step - before.step), self._pace(row)
        kinds = {event.kind for event in events}
        if step.step <= before.step:
            self._rolled_back, self._repeats = "recovery" in kinds, "repeated_steps"
            if not step.step and not kinds:  # a new job, of an agent that does not report start-ups
                self._reached = -1
        at_s, doubt_s = before.t_unix_s, 0.0

        def take(use: str, seconds: float) -> float:
            nonlocal at_s
            began_s, at_s = at_s, min(step.t_unix_s, at_s + max(0.0, seconds))
            return self._book(use, began_s, at_s, step.gpus, doubt_s)

        take("checkpoint_stalls", (step.checkpoint_s or 0.0) - (before.checkpoint_s or 0.0))
        excess_s = step.t_unix_s - at_s - count * pace_s
        pause_s = sum(event.until_unix_s - event.from_unix_s for event in events)
        if kinds or count > 1:
            doubt_s = spread_s * (count / min(count, _PACE_STEPS) ** 0.5)
        if kinds & {"recovery", "stall", "death"}:
            self._count(events, step.t_unix_s, step.gpus, take("stalled", max(excess_s, pause_s)))
        elif kinds & {"swap", "grow", "aborted"}:
            lost_gpu_h = take("swap_pauses", max(excess_s if count == 1 else 0.0, pause_s))
            self._count(events, step.t_unix_s, step.gpus, lost_gpu_h)
        elif kinds:
            take("checkpoint_stalls", excess_s)
        healthy_s = self._healthy_pace_s.get(row, inf)
        if healthy_s < inf:  # the median lags behind a straggler's first and last steps
            pace_s = max(pace_s, median(near.step_s for near in self._steps[row - 1 : row + 2]))
        ordinary_s = max(LONG_STEP_S, pace_s * max(LONG_STEP_FACTOR - 1, count * (PACE_FACTOR - 1)))
        if (excess_s := step.t_unix_s - at_s - count * pace_s) > ordinary_s:
            take("unknown", excess_s)
        if pace_s > PACE_FACTOR * healthy_s:  # an incident may stay open after the job has sped up
            doubt_s = count * spread_s
            take("stragglers", step.t_unix_s - at_s - count * healthy_s)
        self._work(step, count, at_s, doubt_s)

    def _count(self, events: Sequence[Event], t_unix_s: float, gpus: float, lost_gpu_h: float) -> None:
        """Count an interruption once, however many handovers it took: one restart would have ended it."""
        kinds, own = {event.kind for event in events}, self.account
        if kinds & {"swap", "recovery", "grow", "aborted"}:
            own.handover_gpu_h += lost_gpu_h
        if not self._period[0] < t_unix_s <= self._period[1]:
            return
        if "recovery" in kinds:
            own.recoveries += 1
            own.recovery_gpus += gpus
        elif "swap" in kinds:
            own.swaps += 1
            own.swap_gpus += gpus

    def _count_without_steps(self, event: Event) -> None:
        """Count a handover before the first known step or after the last. Only its pause is known."""
        if event.kind not in ("swap", "recovery") or not event.gpus:
            return
        if self._period[0] < event.until_unix_s <= self._period[1]:
            pause_gpu_h = (event.until_unix_s - event.from_unix_s) * event.gpus / 3600
            self._count([event], event.until_unix_s, event.gpus, pause_gpu_h)

    def _work(self, step: Step, count: int, from_s: float, doubt_s: float) -> None:
        new = min(count, max(0, step.step - self._reached))
        self._reached = max(self._reached, step.step)
        split_s = from_s + (step.t_unix_s - from_s) * (1 - new / count)
        if new < count:
            repeated_gpu_h = self._book(self._repeats, from_s, split_s, step.gpus, doubt_s)
            if self._rolled_back:
                self.account.handover_gpu_h += repeated_gpu_h
        self._book("productive", split_s, step.t_unix_s, step.gpus, doubt_s)

    def _book(self, use: str, from_s: float, until_s: float, gpus: float, doubt_s: float = 0.0) -> float:
        seconds = min(until_s, self._period[1]) - max(from_s, self._period[0])
        if seconds <= 0:
            return 0.0
        own, gpu_h = self.account, seconds * gpus / 3600
        own.gpu_h[use] = own.gpu_h.get(use, 0.0) + gpu_h
        own.doubt_gpu_h[use] = own.doubt_gpu_h.get(use, 0.0) + gpu_h * doubt_s / (until_s - from_s)
        return gpu_h
