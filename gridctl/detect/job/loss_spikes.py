"""Warn of a spike in the loss that a job's ranks report.

A step is evaluated once it is complete, so the order of the reports does not matter.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from statistics import median
from typing import Any

from gridagent.signals.values import number
from gridctl.detect.job.findings import job_warning
from gridctl.model.health.findings import Finding
from gridctl.rules.tables import LossSpike

_JOBS_MAX = 1024
_RANKS_MAX = 1 << 17
#: Steps that may be open at once; missing reports for an older step count as unknown.
_OPEN_MAX = 4
#: Standard deviation of a normal distribution, in median absolute deviations.
_MAD = 1.4826


def _center(values: list[float]) -> tuple[float, float]:
    """Return the median and the robust standard deviation (from the MAD) of one or more values."""
    middle = median(values)
    return middle, _MAD * median(abs(value - middle) for value in values)


class _Job:
    __slots__ = ("band", "closed", "epoch", "high", "open", "spike", "steps")

    def __init__(self, band: int) -> None:
        self.open: dict[float, dict[int, float | None]] = {}  #: step -> rank -> loss
        self.closed = float("-inf")
        self.steps: dict[int, float] = {}  #: rank -> its newest step
        self.epoch: object = None
        self.band: deque[tuple[float, float]] = deque(maxlen=band)  #: (step, loss), without spikes
        self.high = 0  #: one bit per recent step, set if the loss was above its band
        self.spike = False

    def begin(self, step: float, epoch: object) -> None:
        """Reset a job that restarts, possibly from an earlier step."""
        self.steps.clear()
        self.open.clear()
        self.closed, self.epoch, self.high = float("-inf"), epoch, 0
        kept = [(at, loss) for at, loss in self.band if at < step]
        self.band.clear()
        self.band.extend(kept)


class LossSpikes:
    """Follow the loss of every job that reports one."""

    def __init__(self, limits: LossSpike) -> None:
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
            job = self._jobs[name] = _Job(self._limits.band)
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
                yield from self._judge(t_s, name, job, oldest, median(losses))

    def _judge(self, t_s: float, name: str, job: _Job, step: float, loss: float) -> Iterator[Finding]:
        limits = self._limits
        high, middle = False, loss
        if len(job.band) >= limits.band_min:
            middle, spread = _center([value for _, value in job.band])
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
            yield job_warning(t_s, name, why, kind="loss_spike", rule="progress.loss-spike")
        elif job.spike and not recent:
            job.spike = False
