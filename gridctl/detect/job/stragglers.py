"""Detect stragglers and loss spikes from the step reports of each rank. Both only warn.

A step is evaluated once it is complete, so the order of the reports does not matter. Clocks of different
nodes are never compared: a rank's lag is computed from its own step durations.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from statistics import median
from typing import Any

import msgspec

from gridagent.signals.values import number
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding
from gridctl.rules.tables import LossSpike, Straggler

STRAGGLER, STRAGGLER_RULE = "straggler", "progress.straggler"
STRAGGLER_CLEARED = Cleared(STRAGGLER, "node", "progress")
_JOBS_MAX = 1024
_RANKS_MAX = 1 << 17
#: Steps that may be open at once; missing reports for an older step count as unknown.
_OPEN_MAX = 4
#: Standard deviation of a normal distribution, in median absolute deviations.
_MAD = 1.4826
_SPREAD_MIN_SHARE = 0.02
#: Share by which a rank's accumulated lead or lag decays with every step.
_DECAY = 1 / 10


class _Report(msgspec.Struct, frozen=True, gc=False):
    node: str
    step_s: float | None
    loss: float | None


def center(values: list[float]) -> tuple[float, float]:
    """Return the median and the robust standard deviation (from the MAD) of one or more values."""
    middle = median(values)
    return middle, _MAD * median(abs(value - middle) for value in values)


class _Rank:
    __slots__ = ("behind_s", "history", "node", "reported", "step")

    def __init__(self) -> None:
        self.step = float("-inf")
        self.node = ""
        self.behind_s = 0.0  #: decaying sum of the time by which its steps exceeded the median
        self.history = 0  #: one bit per recent step, set if it lagged; the newest is lowest
        self.reported = False


class _Job:
    __slots__ = ("band", "closed", "epoch", "high", "open", "paces", "ranks", "spike", "steady")

    def __init__(self, band: int) -> None:
        self.open: dict[float, dict[int, _Report]] = {}
        self.closed = float("-inf")
        self.ranks: dict[int, _Rank] = {}
        self.epoch: object = None
        self.steady = 0  #: complete steps since the job, or its generation, began
        self.paces: deque[float] = deque(maxlen=32)  #: durations of the last steps
        self.band: deque[tuple[float, float]] = deque(maxlen=band)  #: (step, loss), without spikes
        self.high = 0  #: one bit per recent step, set if the loss was above its band
        self.spike = False


NodeFinding = tuple[str, Finding | Cleared]  #: (node, or "" for the job; finding)


class Steps:
    """Compare the steps of the ranks of every job that reports them."""

    def __init__(self, straggler: Straggler, spike: LossSpike) -> None:
        self._straggler = straggler
        self._spike = spike
        self._jobs: dict[str, _Job] = {}

    def feed(self, t_s: float, node: str, v: Mapping[str, Any]) -> Iterator[NodeFinding]:
        """Process one progress report of a rank."""
        name, step, rank = v.get("job"), number(v.get("step")), number(v.get("rank"))
        if not isinstance(name, str) or step is None or rank is None:
            return
        if (job := self._jobs.get(name)) is None:
            if len(self._jobs) >= _JOBS_MAX:
                return
            job = self._jobs[name] = _Job(self._spike.band)
        member = job.ranks.get(int(rank))
        epoch = v.get("epoch")
        if epoch != job.epoch or (member is not None and step <= member.step):
            yield from self._begin(job, step)
            job.epoch, member = epoch, None
        if member is None and len(job.ranks) >= _RANKS_MAX:
            return
        if member is None:
            member = job.ranks[int(rank)] = _Rank()
        member.step, member.node = step, node
        if step <= job.closed:
            return
        reports = job.open.setdefault(step, {})
        reports[int(rank)] = _Report(node, number(v.get("step_s")), number(v.get("loss")))
        while job.open:
            oldest = min(job.open)
            if len(job.open[oldest]) < len(job.ranks) and len(job.open) <= _OPEN_MAX:
                break
            yield from self._close(t_s, name, job, oldest)

    def pause(self, v: Mapping[str, Any]) -> None:
        """Restart the warm-up of a job's step comparison, because a handover is under way."""
        job = self._jobs.get(str(v.get("job")))
        if job is not None:
            job.steady = 0

    def _begin(self, job: _Job, step: float) -> Iterator[NodeFinding]:
        """Reset a job that restarts, possibly on other nodes and from an earlier step."""
        for node in sorted({rank.node for rank in job.ranks.values() if rank.reported}):
            yield node, STRAGGLER_CLEARED
        job.ranks.clear()
        job.open.clear()
        job.closed, job.steady = float("-inf"), 0
        job.paces.clear()
        kept = [(at, loss) for at, loss in job.band if at < step]
        job.band.clear()
        job.band.extend(kept)
        job.high = 0

    def _close(self, t_s: float, name: str, job: _Job, step: float) -> Iterator[NodeFinding]:
        reports = job.open.pop(step)
        job.closed = step
        job.steady += 1
        losses = [report.loss for report in reports.values() if report.loss is not None]
        if losses:
            yield from self._loss(t_s, name, job, step, center(losses)[0])
        took = {rank: report.step_s for rank, report in reports.items()}
        yield from self._lag(t_s, name, job, {rank: s for rank, s in took.items() if s is not None})

    def _lag(self, t_s: float, name: str, job: _Job, took: dict[int, float]) -> Iterator[NodeFinding]:
        limits = self._straggler
        if len(took) < limits.ranks_min:
            return
        middle_s, spread_s = center(list(took.values()))
        pace_s = center(list(job.paces))[0] if job.paces else middle_s
        job.paces.append(middle_s)
        if job.steady <= limits.start_steps:
            for settling in job.ranks.values():
                settling.behind_s, settling.history = 0.0, settling.history if settling.reported else 0
            return
        least_s = max(limits.min_s, limits.share * pace_s)
        for rank, step_s in took.items():
            member = job.ranks[rank]
            behind_s = member.behind_s * (1 - _DECAY) + step_s - middle_s
            member.behind_s = max(-2 * least_s, min(behind_s, 2 * least_s))
        if middle_s > limits.special_step * pace_s:
            return  # all ranks are slow: an evaluation or a checkpoint
        behind_s, apart_s = center([job.ranks[rank].behind_s for rank in took])

        def late(value: float, usual: float, spread: float) -> bool:
            return value - usual >= max(least_s, limits.z * max(spread, _SPREAD_MIN_SHARE * middle_s))

        lagging = {
            rank
            for rank, step_s in took.items()
            if late(step_s, middle_s, spread_s) or late(job.ranks[rank].behind_s, behind_s, apart_s)
        }
        if len(lagging) > limits.share_max * len(took):
            return  # too many for a straggler: the cause is the job, its data or its network
        yield from self._stragglers(t_s, name, job, took, lagging, middle_s)

    def _stragglers(
        self, t_s: float, name: str, job: _Job, took: dict[int, float], lagging: set[int], middle_s: float
    ) -> Iterator[NodeFinding]:
        limits = self._straggler
        ended: set[str] = set()
        for rank in sorted(took):
            member = job.ranks[rank]
            member.history = (member.history << 1 | (rank in lagging)) & ((1 << limits.of) - 1)
            if not member.reported and member.history.bit_count() >= limits.samples:
                first = not any(other.reported and other.node == member.node for other in job.ranks.values())
                member.reported = True
                if first:
                    last = f"its last step took {took[rank]:.3g} s, the median is {middle_s:.3g} s"
                    often = f"{limits.samples} of {limits.of} steps"
                    why = f"rank {rank} of {name} lags behind the others in {often}: {last}"
                    yield member.node, straggler_finding(t_s, member.node, why)
            elif member.reported and not member.history:
                member.reported = False
                ended.add(member.node)
        still = {member.node for member in job.ranks.values() if member.reported}
        for node in sorted(ended - still):
            yield node, STRAGGLER_CLEARED

    def _loss(self, t_s: float, name: str, job: _Job, step: float, loss: float) -> Iterator[NodeFinding]:
        limits = self._spike
        high, middle = False, loss
        if len(job.band) >= limits.band_min:
            middle, spread = center([value for _, value in job.band])
            high = loss - middle >= max(limits.z * spread, limits.share * abs(middle))
        job.high = (job.high << 1 | high) & ((1 << limits.band) - 1)
        if high and job.high.bit_count() == limits.band:
            job.band.clear()  # the loss stays high: take that as the new baseline
        if not high:
            job.band.append((step, loss))
        recent = job.high & ((1 << limits.of) - 1)
        if high and not job.spike and recent.bit_count() >= limits.samples:
            job.spike = True
            why = f"the loss of {name} is {loss:.4g} at step {step:.0f}, up from {middle:.4g}"
            why += f": above its usual range in {limits.samples} of {limits.of} steps"
            yield "", job_warning(t_s, name, why, kind="loss_spike", rule="progress.loss-spike")
        elif job.spike and not recent:
            job.spike = False


def straggler_finding(t_s: float, node: str, why: str) -> Finding:
    """Return the finding about a node whose rank holds a job back."""
    return Finding(
        t_unix_s=t_s,
        node=node,
        device="node",
        kind=STRAGGLER,
        severity="warning",
        action="isolate_suspect_rank",
        when="after_job",
        why=[why],
        rule=STRAGGLER_RULE,
        layer="progress",
        fault="unknown",
    )


def job_warning(t_s: float, job: str, why: str, *, kind: str, rule: str) -> Finding:
    """Return a finding about a job's progress that blames no node, and only warns."""
    return Finding(
        t_unix_s=t_s,
        node="",
        device="node",
        job=job,
        kind=kind,
        severity="warning",
        action="observe",
        why=[why],
        rule=rule,
        layer="progress",
        fault="unknown",
    )
