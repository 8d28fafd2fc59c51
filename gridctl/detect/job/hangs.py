"""Detect job-wide hangs and non-finite losses. Both are attributed to the job, not to a node.

Utilisation is not progress: 512 hung GPUs showed 100 % (github.com/marin-community/marin issue 7344).
A job whose GPUs are idle has ended, and a hang is explained if one of the job's nodes is faulty or silent.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from gridagent.signals.values import number
from gridctl.detect.hardware.gpu_log import suppressed
from gridctl.detect.liveness.heartbeat import PhiAccrualDetector
from gridctl.model.fleet import NOT_FINITE
from gridctl.model.health.findings import Finding, Suppressed
from gridctl.rules.tables import Heartbeat, Progress

_JOBS_MAX = 1024
_RANKS_MAX = 1 << 18
#: A rank with this many consecutive finite losses is assumed to include the loss in every report.
_FINITE_LOSSES_MIN = 2
#: Longest delay between the end of a step and its report: agents send steps in batches.
_REPORT_DELAY_MAX_S = 5.0

#: Whether the job still runs on one of these nodes.
Runs = Callable[[str, set[str]], bool]
#: Why the job may have stopped: (its nodes, since when) -> reason, or "" if none is known.
Reason = Callable[[set[str], float], str]
#: Whether GPUs of these nodes have been busy since that time.
Busy = Callable[[set[str], float], bool]


@dataclass(slots=True, eq=False)
class _Job:
    rhythm: PhiAccrualDetector = field(default_factory=PhiAccrualDetector)
    t_s: float = 0.0
    step: float = float("-inf")
    nodes: set[str] = field(default_factory=set)
    hangs: bool = False
    unexplained: bool = False  #: hung, and the state of its nodes does not explain why
    pauses: int = 0  #: unexplained hangs that ended by themselves
    pause_s: float = 0.0  #: the longest of them
    #: rank -> consecutive finite losses; negative: non-finite since
    runs: dict[Hashable, int] = field(default_factory=dict)
    lost: set[Hashable] = field(default_factory=set)  #: ranks whose loss is no longer finite
    #: rank -> how many losses in a row it has reported as not finite, and the step of the last
    nans: dict[Hashable, tuple[int, float]] = field(default_factory=dict)


class Jobs:
    """Track the progress of all jobs that report steps."""

    def __init__(self, limits: Progress) -> None:
        self._limits = limits
        self._rhythm = Heartbeat(
            silent_s=limits.hang_min_s,
            phi=limits.phi,
            intervals_min=limits.steps_min,
            spread_min_share=limits.spread_min_share,
            observers=1,
            misses=1,
            gone_s=limits.gone_min_s,
        )
        self._jobs: dict[str, _Job] = {}

    def feed(self, t_s: float, node: str, v: Mapping[str, Any]) -> Iterator[Finding]:
        """Process one progress report of a rank."""
        name, step = v.get("job"), number(v.get("step"))
        if not isinstance(name, str) or step is None:
            return
        if (job := self._jobs.get(name)) is None:
            if len(self._jobs) >= _JOBS_MAX:
                return
            job = self._jobs[name] = _Job()
        job.nodes.add(node)
        rank = v["rank"] if isinstance(v.get("rank"), int) else node
        # Both count every report.
        signs = (
            self._keeps_reporting_nan(job, rank, step, v),
            self._has_lost_loss(job, rank, number(v.get("loss"))),
        )
        is_first = not job.lost
        if any(signs):
            job.lost.add(rank)
        if any(signs) and is_first:
            steps = self._limits.nan_steps
            why = f"the loss of {name} was not finite for {steps} steps, up to step {step:.0f}"
            yield _finding(
                t_s, name, "numerical_corruption", "run_ab_test", "unknown", why, "progress.no-number"
            )
        if step == job.step:
            return
        if step < job.step:
            job.nodes = {node}  # restarted from a checkpoint, possibly on other nodes
        elif job.unexplained:
            job.pauses += 1
            job.pause_s = max(job.pause_s, t_s - job.t_s)
        job.rhythm.beat(t_s, self._rhythm)
        job.t_s, job.step, job.hangs, job.unexplained = t_s, step, False, False

    def _keeps_reporting_nan(self, job: _Job, rank: Hashable, step: float, v: Mapping[str, Any]) -> bool:
        """Return whether the rank has just said often enough that its loss is not finite, if it ever was."""
        count, last_step = job.nans.get(rank, (0, step))
        if step < last_step:  # the job has started again, and may diverge again
            job.nans.clear()
            job.lost.clear()
            count = 0
        if number(v.get("loss")) is not None:
            job.nans.pop(rank, None)
            return False
        is_nan = str(v.get("no_loss") or v.get("loss")).lower() in NOT_FINITE
        if not is_nan or (not count and len(job.nans) >= _RANKS_MAX):
            return False
        job.nans[rank] = count + 1, step
        return count + 1 == self._limits.nan_steps

    def _has_lost_loss(self, job: _Job, rank: Hashable, loss: float | None) -> bool:
        """Return whether the rank's loss has just been missing for long enough to be non-finite.

        From an older agent an unreported loss looks the same, so only ranks that reported a loss at every
        step count.
        """
        run = job.runs.get(rank, 0)
        if loss is not None:
            if run < _FINITE_LOSSES_MIN and (rank in job.runs or len(job.runs) < _RANKS_MAX):
                job.runs[rank] = _FINITE_LOSSES_MIN if run < 0 and rank not in job.lost else max(run, 0) + 1
                job.lost.discard(rank)
            return False
        if not run:
            return False
        job.runs[rank] = 0 if 0 < run < _FINITE_LOSSES_MIN else min(run, 0) - 1
        return -job.runs[rank] == self._limits.nan_steps

    def resume(self, from_s: float, now_s: float) -> None:
        """See `Watch.resume`."""
        for job in self._jobs.values():
            if job.t_s >= from_s:
                job.t_s = now_s

    def progressing_job(self, names: Iterable[str], node: str, missed_s: float, now_s: float) -> str:
        """Return a job that has made steps since probes of `node` began to fail, and still does; or ""."""
        for name in names:
            job = self._jobs.get(name)
            if job and node in job.nodes and job.t_s > missed_s + _REPORT_DELAY_MAX_S:
                stalled_s = now_s - job.t_s
                if stalled_s < _REPORT_DELAY_MAX_S or not job.rhythm.overdue(stalled_s, self._rhythm):
                    return name
        return ""

    def hung_job(
        self, names: Iterable[str], node: str, last_seen_s: float, now_s: float, busy: Busy
    ) -> tuple[str, float]:
        """Return a job that has hung since `node` last reported, and the time of its last step; or ""."""
        for name in names:
            if (job := self._jobs.get(name)) is None or node not in job.nodes:
                continue
            stalled_s = now_s - job.t_s
            if stalled_s < self._limits.gone_min_s or not self._too_long(job, stalled_s):
                continue
            hung_before = job.rhythm.silent(last_seen_s - job.t_s, self._rhythm)
            if not hung_before and busy(job.nodes - {node}, job.t_s + stalled_s / 2):
                return name, job.t_s
        return "", 0.0

    def tick(self, now_s: float, runs: Runs, reason: Reason, busy: Busy) -> Iterator[Finding | Suppressed]:
        """Report the jobs that have started to hang."""
        for name, job in sorted(self._jobs.items()):
            silent_s = now_s - job.t_s
            if job.hangs or not self._too_long(job, silent_s) or not runs(name, job.nodes):
                continue
            if not busy(job.nodes, job.t_s + silent_s / 2):
                continue
            job.hangs = True
            why = f"no rank of {name} has completed a step for {silent_s:.0f} s, although its GPUs are busy"
            found = _finding(
                now_s, name, "silent_hang", "collect_stacks_then_restart", "app", why, "progress.hang"
            )
            explanation = reason(job.nodes, job.t_s - silent_s)
            job.unexplained = not explanation
            yield suppressed(found, explanation, rule="progress.explained") if explanation else found

    def _too_long(self, job: _Job, stalled_s: float) -> bool:
        """Return whether neither the job's step intervals nor its earlier pauses explain so long a stall."""
        if not job.rhythm.known(self._rhythm) or not job.rhythm.silent(stalled_s, self._rhythm):
            return False
        limits = self._limits
        return job.pauses < limits.pauses_min or stalled_s > job.pause_s * limits.pause_longer


def _finding(t_s: float, job: str, kind: str, action: str, fault: str, why: str, rule: str) -> Finding:
    return Finding(
        t_unix_s=t_s,
        node="",
        device="node",
        kind=kind,
        severity="critical",
        action=action,
        why=[why],
        rule=rule,
        job=job,
        layer="progress",
        fault=fault,
    )
