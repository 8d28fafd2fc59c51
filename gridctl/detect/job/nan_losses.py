"""Report a job whose loss is no longer finite. That is attributed to the job, not to a node."""

from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from gridagent.common.signals.values import number
from gridctl.detect.job.findings import job_warning
from gridctl.model.fleet import NOT_FINITE
from gridctl.model.health.findings import Finding

_JOBS_MAX = 1024
_RANKS_MAX = 1 << 18
#: A rank with this many consecutive finite losses is assumed to include the loss in every report.
_FINITE_LOSSES_MIN = 2


@dataclass(slots=True, eq=False)
class _Job:
    #: rank -> consecutive finite losses; negative: non-finite since
    runs: dict[Hashable, int] = field(default_factory=dict)
    lost: set[Hashable] = field(default_factory=set)  #: ranks whose loss is no longer finite
    #: rank -> how many losses in a row it has reported as not finite, and the step of the last
    nans: dict[Hashable, tuple[int, float]] = field(default_factory=dict)


class NanLosses:
    """Follow the losses of all jobs. `nan_steps` of one rank in a row are reported."""

    def __init__(self, nan_steps: int) -> None:
        self._nan_steps = nan_steps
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
        rank = v["rank"] if isinstance(v.get("rank"), int) else node
        # Both count every report.
        signs = (
            self._keeps_reporting_nan(job, rank, step, v),
            self._has_lost_loss(job, rank, number(v.get("loss"))),
        )
        if not any(signs):
            return
        is_first = not job.lost
        job.lost.add(rank)
        if is_first:
            why = f"the loss of {name} was not finite for {self._nan_steps} steps, up to step {step:.0f}"
            found = job_warning(t_s, name, why, kind="numerical_corruption", rule="progress.no-number")
            yield replace(found, severity="critical", action="run_ab_test", fault="unknown")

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
        return count + 1 == self._nan_steps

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
        return -job.runs[rank] == self._nan_steps
