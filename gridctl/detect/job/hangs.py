"""Detect a hang by a job's steps and its busy GPUs. It is attributed to the job, not to a node.

Utilisation is not progress: 512 hung GPUs showed 100 % (github.com/marin-community/marin issue 7344).
A job whose GPUs are idle has ended, and a hang is explained if one of the job's nodes is faulty or silent.
Where the ranks have runners, those see more than steps, and `silence.py` says whether the job is alive.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from gridagent.common.signals.values import number
from gridctl.detect.hardware.gpu_log import suppressed
from gridctl.detect.job.findings import job_warning
from gridctl.detect.liveness.heartbeat import PhiAccrualDetector
from gridctl.model.health.findings import Finding, Suppressed
from gridctl.rules.tables import HangThresholds, Heartbeat

HANG_RULE = "progress.hang"
_JOBS_MAX = 1024
#: Longest delay between the end of a step and its report: agents send steps in batches.
_REPORT_DELAY_MAX_S = 5.0

#: Whether the job still runs on one of these nodes.
Runs = Callable[[str, set[str]], bool]
#: Why the job may have stopped: (its nodes, since when) -> reason, or "" if none is known.
Reason = Callable[[set[str], float], str]
#: Whether GPUs of these nodes have been busy since that time.
Busy = Callable[[set[str], float], bool]
#: Whether the job's runners see it get on without steps, as in an evaluation.
IsAlive = Callable[[str], bool]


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


class Jobs:
    """Track the progress of all jobs that report steps."""

    def __init__(self, limits: HangThresholds) -> None:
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

    def feed(self, t_s: float, node: str, v: Mapping[str, Any]) -> None:
        """Process one progress report of a rank."""
        name, step = v.get("job"), number(v.get("step"))
        if not isinstance(name, str) or step is None:
            return
        if (job := self._jobs.get(name)) is None:
            if len(self._jobs) >= _JOBS_MAX:
                return
            job = self._jobs[name] = _Job()
        job.nodes.add(node)
        if step == job.step:
            return
        if step < job.step:
            job.nodes = {node}  # restarted from a checkpoint, possibly on other nodes
        elif job.unexplained:
            job.pauses += 1
            job.pause_s = max(job.pause_s, t_s - job.t_s)
        job.rhythm.beat(t_s, self._rhythm)
        job.t_s, job.step, job.hangs, job.unexplained = t_s, step, False, False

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

    def is_hung(self, name: str) -> bool:
        """Return whether the job was found to hang, and has made no step since."""
        return name in self._jobs and self._jobs[name].hangs

    def tick(
        self, now_s: float, runs: Runs, reason: Reason, busy: Busy, is_alive: IsAlive
    ) -> Iterator[Finding | Suppressed]:
        """Report the jobs that have started to hang."""
        for name, job in sorted(self._jobs.items()):
            silent_s = now_s - job.t_s
            if job.hangs or not self._too_long(job, silent_s) or not runs(name, job.nodes):
                continue
            if not busy(job.nodes, job.t_s + silent_s / 2) or is_alive(name):
                continue
            job.hangs = True
            why = f"no rank of {name} has completed a step for {silent_s:.0f} s, although its GPUs are busy"
            found = job_warning(now_s, name, why, kind="silent_hang", rule=HANG_RULE)
            found = replace(found, severity="critical", action="collect_stacks_then_restart", fault="app")
            explanation = reason(job.nodes, job.t_s - silent_s)
            job.unexplained = not explanation
            yield suppressed(found, explanation, rule="progress.explained") if explanation else found

    def _too_long(self, job: _Job, stalled_s: float) -> bool:
        """Return whether neither the job's step intervals nor its earlier pauses explain so long a stall."""
        if not job.rhythm.known(self._rhythm) or not job.rhythm.silent(stalled_s, self._rhythm):
            return False
        limits = self._limits
        return job.pauses < limits.pauses_min or stalled_s > job.pause_s * limits.pause_longer
