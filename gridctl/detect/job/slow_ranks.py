"""Find the rank that the others wait for, from how each rank's time splits into data, compute and waiting.

Time is cut into windows of at least a second and two waits, so that an evaluation or a save is one window
however long it takes. A rank is slow if its own share of many windows exceeds that of the others by more than
the job's own scatter explains. Pure, and deterministic.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import fmean, median
from typing import NamedTuple

from gridagent.wire.runner import Split
from gridctl.model.fleet import Rank
from gridctl.rules.tables import Straggler

_WINDOW_WAITS_MIN = 2
#: If no rank waits for more of its time, no long pause is under way.
_NOBODY_WAITS_SHARE = 0.05
_START_UP_WAITS, _START_UP_S_MAX = 16, 300.0
#: Compilation, caches and allocators take the first windows; the next ones show what is usual.
_SETTLING_WINDOWS, _USUAL_WINDOWS = 1, 4
_SPANS_WINDOWS, _KEPT_WINDOWS = (4, 5, 6, 7, 9, 14, 22, 40), 60
_SCATTER_RANKS_MAX, _DISTANCES_MIN, _DISTANCES_FOR_MEDIAN = 16, 7, 24
#: So many windows show that a slow rank has recovered.
_UNSURE_WINDOWS = 9
#: On loaded cores the scheduler is unfair for many seconds, so lack of a CPU must be gross and lasting.
_QUEUED_SHARE_MIN, _QUEUED_WINDOWS = 0.3, 40
#: Sampling alone scatters by this much.
_SCATTER_MIN = 0.03
_DOUBT = 3.0
#: The variance of a median, in those of a mean; rounded up from 1.57.
_MEDIAN_VARIANCE = 2.0
#: The standard deviation of a normal distribution, in medians of the distance between two of its values.
_PER_DISTANCE = 1.048
#: A job as a whole is slow once its steps have been slow in so many windows.
_SLOWED_WINDOWS = 20
#: Within its stage, rank 0 may spend this share of the time on work of its own, such as logging.
_FIRST_RANK_SHARE = 0.15
DATA, COMPUTE, CPU = "data", "compute", "cpu"


class _Shares(NamedTuple):
    """Of one window, or by how much they exceed those of the other ranks."""

    own: float  #: data and compute, without the time in which it had no CPU
    data: float
    queued: float


_NONE = _Shares(0.0, 0.0, 0.0)


class Slow(NamedTuple):
    """A rank that holds its job back."""

    rank: int
    node: str
    phase: str  #: `DATA`, `COMPUTE` or `CPU`
    share: float  #: of the job's time
    step_s: float  #: 0: the job reports no steps

    @property
    def text(self) -> str:
        lost = f"{100 * self.share:.0f} % of the time"
        if self.step_s:
            lost = f"{self.share * self.step_s:.2g} s of each step"
        how = {DATA: "waits {} for data", COMPUTE: "computes alone for {}", CPU: "waits {} for a CPU"}
        speed = f"the job runs at {100 * (1 - self.share):.0f} % of its speed"
        return f"rank {self.rank} on {self.node} {how[self.phase].format(lost)}; {speed}"


class JobPace:
    """For one job. Call `take` whenever its ranks may have reported.

    Args:
        limits: When a rank counts as slow.
        is_stage: The ranks are those of one pipeline stage. They do the same work, so they need no past.
    """

    def __init__(self, limits: Straggler, *, is_stage: bool = False) -> None:
        self._limits = limits
        self._is_stage = is_stage
        self._stages: dict[int, JobPace] = {}
        self._slow: dict[int, Slow] = {}
        self.windows = 0  #: since its processes last changed
        self._sessions: list[str] = []
        self._began: dict[int, Split] = {}  #: the present window
        self._excess: dict[int, deque[_Shares]] = {}
        #: Of pipeline stages and rank 0, which have work of their own. It outlasts a move, to judge that.
        self._usual: dict[int, list[_Shares]] = {}
        self._steps_s: deque[float] = deque(maxlen=_SLOWED_WINDOWS)
        self._usual_step_s = 0.0
        self._distances: deque[float] = deque(maxlen=_KEPT_WINDOWS * _SCATTER_RANKS_MAX)

    @property
    def slow(self) -> dict[int, Slow]:
        """The ranks that hold the job back."""
        in_stages = {rank: slow for pace in self._stages.values() for rank, slow in pace.slow.items()}
        return self._slow | in_stages

    @property
    def slowed(self) -> tuple[float, float] | None:
        """The usual and the present time of a step, if the job is slow and no rank stands out."""
        is_known = self._usual_step_s and len(self._steps_s) == _SLOWED_WINDOWS and not self.slow
        if is_known and min(self._steps_s) > self._limits.special_step * self._usual_step_s:
            return self._usual_step_s, median(self._steps_s)
        return None

    def share_of(self, rank: int) -> float:
        """Return the share of the job's time that a rank has lately cost it."""
        recent = _medians(list(self._excess.get(rank, ()))[-_UNSURE_WINDOWS:])
        usual = _medians(self._usual.get(rank, ()))
        in_stage = [pace.share_of(rank) for pace in self._stages.values() if rank in pace._excess]
        return max([recent.own + recent.queued - usual.own - usual.queued, *in_stage])

    def interrupt(self) -> None:
        """Drop the present window: gridctl itself holds the job up, or a rank is missing."""
        self._began = {}
        for pace in self._stages.values():
            pace.interrupt()

    def take(self, ranks: Sequence[Rank]) -> None:
        splits = {rank.rank: rank.split for rank in ranks if rank.split and rank.state == "training"}
        if len(splits) < max(self._limits.ranks_min, len(ranks)):
            self.interrupt()
            return
        if not self._is_stage:
            self._compare_within_stages(ranks, splits)
        sessions = [rank.session for rank in ranks]
        has_restarted = any(
            splits[rank].total_s < was.total_s for rank, was in self._began.items() if rank in splits
        )
        if sessions != self._sessions or has_restarted:
            self._usual = self._usual if len(sessions) == len(self._sessions) else {}
            self._sessions, self._began, self._excess, self._slow, self.windows = sessions, {}, {}, {}, 0
            self._steps_s.clear()
        if not (self._began and _has_started(ranks, splits, self._limits.start_steps)):
            self._began = splits
        elif shares := _window(self._began, splits, self._limits.min_s):
            self._began = splits
            self.windows += 1
            if self.windows > _SETTLING_WINDOWS:
                self._add(ranks, shares, is_pipeline=any(split.is_pipeline for split in splits.values()))

    def _compare_within_stages(self, ranks: Sequence[Rank], splits: Mapping[int, Split]) -> None:
        stages: dict[int, list[Rank]] = {}
        for rank in ranks:
            stages.setdefault(splits[rank.rank].stage, []).append(rank)
        stages.pop(-1, None)
        self._stages = {one: self._stages.get(one) or JobPace(self._limits, is_stage=True) for one in stages}
        for stage, pace in self._stages.items():
            pace.take(stages[stage])

    def _add(self, ranks: Sequence[Rank], shares: Mapping[int, _Shares], *, is_pipeline: bool) -> None:
        columns = [sorted(column) for column in zip(*shares.values(), strict=True)]
        for rank, own in shares.items():
            others = (self._of_others(column, value) for column, value in zip(columns, own, strict=True))
            excess = _Shares(*(value - other for value, other in zip(own, others, strict=True)))
            self._excess.setdefault(rank, deque(maxlen=_KEPT_WINDOWS)).append(excess)
        step_s = median(rank.step_s_median for rank in ranks)
        self._steps_s.append(step_s)
        if len(self._steps_s) == 2 * _USUAL_WINDOWS and not self._usual_step_s:
            self._usual_step_s = median(self._steps_s)
        scatter = self._scatter()
        found = (self._judge(rank, scatter, step_s, is_pipeline=is_pipeline) for rank in ranks)
        before, self._slow = self._slow, {slow.rank: slow for slow in found if slow}
        if before and not self._slow:  # or the windows of the past would accuse it again
            for seen in self._excess.values():
                while len(seen) > _UNSURE_WINDOWS // 3:
                    seen.popleft()

    def _scatter(self) -> float:
        """Take the newest window in, and return by how much an excess varies between two, by chance."""
        some = list(self._excess.values())[:_SCATTER_RANKS_MAX]
        self._distances.extend(abs(seen[-1].own - seen[-2].own) for seen in some if len(seen) > 1)
        distances = list(self._distances)[-_KEPT_WINDOWS * len(some) :]
        count = len(distances) * (len(some) - 1) / len(some)  # one rank's excess follows from the others'
        if count < _DISTANCES_MIN:
            return 1.0
        # Few windows may be calm by chance, and their median says less than their mean.
        usual = median(distances)
        if count < _DISTANCES_FOR_MEDIAN:
            usual = max(usual, fmean(distances))
        return max(_SCATTER_MIN, _PER_DISTANCE * usual * (1 + _DOUBT / math.sqrt(count)))

    def _judge(self, rank: Rank, scatter: float, step_s: float, *, is_pipeline: bool) -> Slow | None:
        seen = list(self._excess[rank.rank])
        usual, doubt = _NONE, 0.0
        if self._is_stage:
            usual = _NONE._replace(own=_FIRST_RANK_SHARE if rank.rank == 0 else 0.0)
        elif is_pipeline or rank.rank == 0:
            known = self._learn(rank.rank, seen, scatter)
            if len(known) < _USUAL_WINDOWS:
                return None
            usual, doubt = _medians(known), _MEDIAN_VARIANCE / len(known)
            if not is_pipeline and usual.own < self._limits.share / 2:  # it is a rank like the others
                usual, doubt = usual._replace(own=max(0.0, usual.own)), 0.0
        excess = [_Shares(*(a - b for a, b in zip(one, usual, strict=True))) for one in seen]
        if span := self._slow_span(rank.rank, [one.own for one in excess], scatter, doubt):
            lost = _medians(excess[-max(2, span // 2) :])  # the first ones may be from before it began
            phase = DATA if lost.data > lost.own / 2 else COMPUTE
            return Slow(rank.rank, rank.node, phase, min(lost.own, 0.99), step_s)
        queued = [one.queued for one in excess[-_QUEUED_WINDOWS:]]
        if len(queued) == _QUEUED_WINDOWS and self._exceeds(queued, _QUEUED_SHARE_MIN):
            return Slow(rank.rank, rank.node, CPU, median(queued), step_s)
        return None

    def _learn(self, rank: int, seen: Sequence[_Shares], scatter: float) -> list[_Shares]:
        """Return a rank's early windows. Later ones join them only once they are too old to be judged."""
        known = self._usual.setdefault(rank, [])
        if len(known) < _USUAL_WINDOWS:
            known.append(seen[-1])
        elif len(known) < _KEPT_WINDOWS and len(seen) > _USUAL_WINDOWS + _UNSURE_WINDOWS and not self._slow:
            # A slowness that is yet to be proven must not become usual.
            rise = _medians(seen[-_UNSURE_WINDOWS:]).own - _medians(known).own
            if rise < max(self._limits.share, scatter) or len(known) < 2 * _USUAL_WINDOWS:
                known.append(seen[-1 - _UNSURE_WINDOWS])
        return known

    def _slow_span(self, rank: int, excess: Sequence[float], scatter: float, doubt: float) -> int:
        """Return over how many windows a rank is slow; 0 if it is not. It stays so more easily."""
        limits = self._limits
        if rank in self._slow:
            spans = (_UNSURE_WINDOWS, _SPANS_WINDOWS[0])
            return next((span for span in spans if median(excess[-span:]) > limits.share / 2), 0)
        # More ranks are more chances of an odd one, so each must stand out more.
        z = math.sqrt(limits.z**2 + 2 * math.log(len(self._excess)))
        for span in _SPANS_WINDOWS:
            limit = max(limits.share, z * scatter * math.sqrt(1 / span + doubt))
            if len(excess) >= span and self._exceeds(excess[-span:], limit):
                return span
        return 0

    def _exceeds(self, values: Sequence[float], limit: float) -> bool:
        """Return whether the values do so on the whole, and not through a few of them, and still do."""
        above = [value > limit / 2 for value in values]
        is_steady = fmean(above) >= self._limits.samples / self._limits.of
        return min(fmean(values), median(values)) > limit and is_steady and any(above[-2:])

    def _of_others(self, ordered: Sequence[float], value: float) -> float:
        """Return what is usual among the other values, of which some may be those of slow ranks."""
        place = (len(ordered) - 2) * (1 - self._limits.share_max)
        # Always taking the lower of two middle values would make every rank look slow.
        low, high = (ordered[at + (value <= ordered[at])] for at in (math.floor(place), math.ceil(place)))
        return (low + high) / 2


def _has_started(ranks: Sequence[Rank], splits: Mapping[int, Split], steps: int) -> bool:
    """Ranks that import, build and load wait for each other only a few times."""
    has_waited = any(s.waits >= _START_UP_WAITS or s.total_s > _START_UP_S_MAX for s in splits.values())
    return has_waited or all(rank.step >= steps and rank.step_s_median for rank in ranks)


def _medians(windows: Sequence[_Shares]) -> _Shares:
    return _Shares(*map(median, zip(*windows, strict=True))) if windows else _NONE


def _window(began: Mapping[int, Split], now: Mapping[int, Split], min_s: float) -> dict[int, _Shares]:
    """Return each rank's shares since `began`; nothing if the window is not complete."""
    shares, waits, waiting = {}, 0, 0.0
    for rank, split in now.items():
        was = began[rank]
        if (total_s := split.total_s - was.total_s) < min_s:
            return {}
        waited, queued = (
            (split.waiting_s - was.waiting_s) / total_s,
            (split.queued_s - was.queued_s) / total_s,
        )
        shares[rank] = _Shares(1 - waited - queued, (split.data_s - was.data_s) / total_s, queued)
        waits, waiting = max(waits, split.waits - was.waits), max(waiting, waited)
    return shares if waits >= _WINDOW_WAITS_MIN or waiting < _NOBODY_WAITS_SHARE else {}
