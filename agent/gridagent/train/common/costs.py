"""Measure what protection costs this rank, so that the controller can keep the job within its budget."""

import math
import statistics
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from gridagent.train.injected import phases
from gridagent.wire import Costs

#: A median needs this many steps, because the first ones of a process do more than the later ones.
_STEPS_MIN, _STEPS_KEPT = 7, 31
#: Once so many are kept, one step in this many is timed. It is a prime, since scripts have round intervals.
_TIMED_STEPS = 13
#: One snapshot alone may have met another load on the machine.
_SNAPSHOTS_MIN, _SNAPSHOTS_KEPT = 2, 5
#: For about this long after a rank's first step, warm Pythons import their libraries on its node's cores.
_WARM_UP_S = 30.0
#: With shorter intervals, the next snapshots correct the figure soon enough.
_RECHECK_S_MIN = 10.0
#: New figures are sent at most this often, and only if one of them has changed by this share.
_REPORT_S, _CHANGE_SHARE = 5.0, 0.25


class Stopwatch:
    """Adds up the time spent within `with` blocks, which may be nested. For the training thread."""

    def __init__(self) -> None:
        self.total_s = 0.0
        self._depth = 0
        self._began_s = 0.0

    def __enter__(self) -> None:
        if not self._depth:
            self._began_s = time.perf_counter()
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self.total_s += time.perf_counter() - self._began_s

    def leave_out(self, wait: Callable[[], None]) -> None:
        """Call `wait`, which waits for work that the script would wait for anyway."""
        began_s = time.perf_counter()
        try:
            wait()
        finally:
            if self._depth:
                self.total_s -= time.perf_counter() - began_s


class GuardTime:
    """Adds up what this process spends in any mode: around collectives and batches, and on its reports.

    Unlike a `Stopwatch`, it may be used in several threads, since autograd calls collectives in its own.
    It counts the thread's own time. On busy cores, a thread that starts a collective loses its core to it,
    and the script would have waited for that collective anyway.
    """

    def __init__(self) -> None:
        self.is_on = True  #: reading that clock is a system call, so only some steps are timed
        self._total_s = 0.0
        self._sampled_s = 0.0

    def now_s(self) -> float:
        """Return the clock's reading; 0 in a step that is not timed."""
        return time.thread_time() if self.is_on else 0.0

    def count_since(self, began_s: float) -> None:
        if began_s:
            self._total_s += time.thread_time() - began_s

    def leave_out_since(self, began_s: float) -> None:
        """Take back a time that is being counted, but that the script would have spent without us."""
        if began_s:
            self._total_s -= time.thread_time() - began_s

    def take_s(self, steps: int) -> float:
        """Return the time of the timed step, one of so many, with its part of the stack sampler's."""
        sampled_s = phases.sampler.delay_s if phases.sampler else 0.0
        total_s = self._total_s + (sampled_s - self._sampled_s) / steps
        self._total_s = 0.0
        self._sampled_s = sampled_s
        return max(0.0, total_s)


GUARD_TIME = GuardTime()


class Stored(NamedTuple):
    """The times of one snapshot. What it has cost training lies between the first two."""

    least_s: float  #: the pause of the training thread
    most_s: float  #: that, and all work beside it, which may have competed for a core or for Python's lock
    copy_s: float  #: until the buddy had it


class WholeSteps:
    """Measures how much longer the steps take while something runs beside them. Pure."""

    def __init__(self) -> None:
        self._usual_s: deque[float] = deque(maxlen=_STEPS_KEPT)
        self._disturbed: tuple[int, float] | None = None  #: how many steps, and their time
        self._ended_s: float | None = None

    def disturb(self) -> None:
        """Count the steps as disturbed, from the present one until `take_delay_s`."""
        self._disturbed = (0, 0.0)

    def step_ended(self, now_s: float) -> None:
        before_s = self._ended_s
        self._ended_s = now_s
        if before_s is None:
            return
        if self._disturbed is None:
            self._usual_s.append(now_s - before_s)
        else:
            steps, time_s = self._disturbed
            self._disturbed = (steps + 1, time_s + now_s - before_s)

    @property
    def usual_s(self) -> float:
        """The time of an undisturbed step; 0: unknown."""
        return _median(self._usual_s)

    def take_delay_s(self) -> float | None:
        """Return the time that the disturbed steps have lost; None if the usual step is unknown."""
        disturbed = self._disturbed
        self._disturbed = None
        if disturbed is None or len(self._usual_s) < _STEPS_MIN:
            return None
        steps, time_s = disturbed
        return time_s - steps * statistics.median(self._usual_s)


class SnapshotCosts:
    """What a rank's snapshots cost. Pure.

    Those of its first seconds may cost several times too much. The interval that follows from them is long,
    so it would take many minutes to outweigh them. One later snapshot therefore takes their place.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=_SNAPSHOTS_KEPT)  #: cost and copy
        self._warm_s = math.inf  #: when the warm-up is over
        self._last_s: float | None = None  #: when the last snapshot ended
        self._has_asked = False

    @property
    def is_known(self) -> bool:
        return len(self._samples) >= _SNAPSHOTS_MIN

    @property
    def cost_s(self) -> float:
        """What one costs training; 0: unknown."""
        return statistics.median_low(cost_s for cost_s, _ in self._samples) if self.is_known else 0.0

    @property
    def copy_s(self) -> float:
        """The longest time until the buddy had one; 0: unknown."""
        return max(copy_s for _, copy_s in self._samples) if self.is_known else 0.0

    def step_ended(self, now_s: float) -> None:
        self._warm_s = min(self._warm_s, now_s + _WARM_UP_S)

    def add(self, cost_s: float, copy_s: float, now_s: float) -> None:
        last_s = self._last_s
        self._last_s = now_s
        if last_s is None:  # the first one imports modules and touches fresh memory
            return
        if self._samples and last_s < self._warm_s <= now_s:
            self._samples = deque([min(self._samples)], maxlen=_SNAPSHOTS_KEPT)
        self._samples.append((cost_s, copy_s))

    def asks_for_snapshot(self, now_s: float) -> bool:
        """Return whether one should be taken now, to check the figure. That is so at most once."""
        last_s = self._last_s
        if self._has_asked or last_s is None or not self.is_known:
            return False
        self._has_asked = last_s < self._warm_s <= now_s and now_s - last_s > _RECHECK_S_MIN
        return self._has_asked


class CostMeter:
    """The costs of one rank.

    Args:
        on_change: called in the training thread when `costs` has new figures.
    """

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.costs = Costs()
        self.in_step = Stopwatch()  #: encloses our own work in each step
        self.slot_s = 0.0  #: as in `Costs`
        self._snapshots = SnapshotCosts()
        self._on_change = on_change
        self._steps_s: deque[float] = deque(maxlen=_STEPS_KEPT)
        self._guards_s: deque[float] = deque(maxlen=_STEPS_KEPT)
        self._whole_steps = WholeSteps()
        self._stored: Stored | None = None
        self._report_s = 0.0
        self._steps = 0  #: since the last timed one
        GUARD_TIME.is_on = True

    def step_ended(self) -> None:
        """Count a step."""
        self._count_snapshot()
        self._steps += 1
        in_step_s, self.in_step.total_s = self.in_step.total_s, 0.0
        steps_s = self._steps_s
        if GUARD_TIME.is_on:
            steps_s.append(max(0.0, in_step_s))
            self._guards_s.append(GUARD_TIME.take_s(self._steps))
            self._steps = 0
        GUARD_TIME.is_on = len(steps_s) < _STEPS_KEPT or self._steps + 1 >= _TIMED_STEPS
        if len(steps_s) < _STEPS_MIN or time.monotonic() < self._report_s:
            return
        self._report_s = time.monotonic() + _REPORT_S
        now = Costs(
            step_s=_median(steps_s),
            snapshot_s=self._snapshots.cost_s,
            copy_s=self._snapshots.copy_s,
            guards_s=_median(self._guards_s),
            slot_s=self.slot_s,
        )
        if _differ(self.costs, now):
            self.costs = now
            self._on_change()

    @property
    def usual_step_s(self) -> float:
        """The time of a step beside which no snapshot is stored; 0: unknown."""
        return self._whole_steps.usual_s

    def asks_for_snapshot(self) -> bool:
        """See `SnapshotCosts`."""
        return self._snapshots.asks_for_snapshot(time.perf_counter())

    def snapshot_began(self) -> None:
        """Call it in the training thread."""
        self._whole_steps.disturb()

    def snapshot_ended(self, stored: Stored) -> None:
        """Count a snapshot at the end of this step. May be called from any thread."""
        self._stored = stored

    def _count_snapshot(self) -> None:
        stored = self._stored
        now_s = time.perf_counter()
        self._whole_steps.step_ended(now_s)
        self._snapshots.step_ended(now_s)
        if stored is None:
            return
        self._stored = None
        delay_s = self._whole_steps.take_delay_s()
        cost_s = stored.most_s if delay_s is None else min(max(delay_s, stored.least_s), stored.most_s)
        self._snapshots.add(cost_s, stored.copy_s, now_s)
        if self._snapshots.is_known and not self.costs.snapshot_s:  # until then the interval is a guess
            self._report_s = 0.0


def _median(times_s: deque[float]) -> float:
    return statistics.median(times_s) if times_s else 0.0


def _differ(before: Costs, now: Costs) -> bool:
    pairs = (
        (before.step_s, now.step_s),
        (before.snapshot_s, now.snapshot_s),
        (before.copy_s, now.copy_s),
        (before.guards_s, now.guards_s),
        (before.slot_s, now.slot_s),
    )
    is_near = all(math.isclose(old, new, rel_tol=_CHANGE_SHARE) for old, new in pairs)
    return not is_near
