"""Warn of a spike in the loss that a job's ranks report.

A step is evaluated once it is complete, so the order of the reports does not matter.
"""

from collections.abc import Iterator, Mapping
from statistics import median
from typing import Any

from gridagent.common.signals.values import number
from gridagent.wire.losses import LossWatch, SpikeLimits
from gridctl.detect.job.findings import job_warning
from gridctl.model.health.findings import Finding

_JOBS_MAX = 1024
_RANKS_MAX = 1 << 17
#: Steps that may be open at once; missing reports for an older step count as unknown.
_OPEN_MAX = 4


class _Job:
    __slots__ = ("closed", "epoch", "losses", "open", "steps")

    def __init__(self, limits: SpikeLimits) -> None:
        self.open: dict[float, dict[int, float | None]] = {}  #: step -> rank -> loss
        self.closed = float("-inf")
        self.steps: dict[int, float] = {}  #: rank -> its newest step
        self.epoch: object = None
        self.losses = LossWatch(limits=limits)

    def begin(self, step: float, epoch: object) -> None:
        """Reset a job that restarts, possibly from an earlier step."""
        self.steps.clear()
        self.open.clear()
        self.closed = float("-inf")
        self.epoch = epoch
        self.losses.go_back(int(step))


class LossSpikes:
    """Follow the loss of every job that reports one."""

    def __init__(self, limits: SpikeLimits) -> None:
        self._limits = limits
        self._jobs: dict[str, _Job] = {}

    def feed(self, t_s: float, v: Mapping[str, Any]) -> Iterator[Finding]:
        """Process one progress report of a rank."""
        name, step, rank = v.get("job"), number(v.get("step")), number(v.get("rank"))
        if not isinstance(name, str) or step is None or rank is None:
            return
        if (job := self._jobs.get(name)) is None:
            if len(self._jobs) >= _JOBS_MAX:
                return
            job = self._jobs[name] = _Job(self._limits)
        if v.get("epoch") != job.epoch or step <= job.steps.get(int(rank), float("-inf")):
            job.begin(step, v.get("epoch"))
        if int(rank) not in job.steps and len(job.steps) >= _RANKS_MAX:
            return
        job.steps[int(rank)] = step
        if step > job.closed:
            job.open.setdefault(step, {})[int(rank)] = number(v.get("loss"))
            yield from self._close_steps(t_s, name, job)

    def _close_steps(self, t_s: float, name: str, job: _Job) -> Iterator[Finding]:
        while job.open:
            oldest = min(job.open)
            if len(job.open[oldest]) < len(job.steps) and len(job.open) <= _OPEN_MAX:
                return
            job.closed = oldest
            if losses := [loss for loss in job.open.pop(oldest).values() if loss is not None]:
                yield from _judge(t_s, name, job.losses, int(oldest), median(losses))


def _judge(t_s: float, name: str, losses: LossWatch, step: int, loss: float) -> Iterator[Finding]:
    was_spike = losses.is_spike
    losses.take(step, loss, t_s)
    if losses.is_spike and not was_spike and (bad := losses.bad_loss):
        why = f"the loss of {name} is {loss:.4g} at step {step}, up from {losses.usual_loss:.4g}"
        why += f": above its usual range since step {bad.step}"
        yield job_warning(t_s, name, why, kind="loss_spike", rule="progress.loss-spike")
