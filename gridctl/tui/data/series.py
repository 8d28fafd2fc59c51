"""Compact recent history that the console has received: the points of jobs. No I/O."""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

from gridctl.model.display.live import JobRow
from gridctl.model.fleet import NOT_FINITE

#: Per job. Beyond this every second point is dropped, which keeps the time span.
POINTS_MAX = 512
EVENTS_MAX = 32


class JobPoint(NamedTuple):
    """One sample of a job. None means not reported, or unknown."""

    t_unix_s: float
    step: int
    loss: float | None
    step_s: float | None


class JobPoints:
    """The history of one job since the console first saw it."""

    def __init__(self, since_unix_s: float) -> None:
        self.since_unix_s = since_unix_s
        self.points: list[JobPoint] = []
        self.events: deque[tuple[float, str]] = deque(maxlen=EVENTS_MAX)
        self._row: JobRow | None = None

    def record(self, row: JobRow, t_unix_s: float) -> None:
        """Record a job's row; the same step is kept once."""
        before, self._row = self._row, row
        if before is not None:
            self.events.extend((t_unix_s, text) for text in _events(before, row))
        if before is None or (before.step, before.loss) != (row.step, row.loss):
            loss = float(row.no_loss) if row.no_loss in NOT_FINITE else row.loss
            self._add(JobPoint(t_unix_s, row.step, loss, row.step_s or None))

    def record_gap(self, t_unix_s: float) -> None:
        """Record a gap in the updates that ends now, so that plots draw no line across it."""
        if self.points:
            self._add(JobPoint(t_unix_s, self.points[-1].step, None, None))

    def _add(self, point: JobPoint) -> None:
        if len(self.points) >= POINTS_MAX:
            self.points = [kept for at, kept in enumerate(self.points) if at % 2 == 0 or kept.loss is None]
        if len(self.points) >= POINTS_MAX:
            del self.points[: POINTS_MAX // 2]
            self.since_unix_s = self.points[0].t_unix_s
        self.points.append(point)


def _events(before: JobRow, now: JobRow) -> Iterable[str]:
    if now.epoch != before.epoch:
        yield f"generation {before.epoch} -> {now.epoch}, at step {now.step}"
    if now.step < before.step:
        yield f"went back from step {before.step} to {now.step}"
    if now.state != before.state:
        yield f"{before.state} -> {now.ended or now.state}, at step {now.step}"
    if now.world_size != before.world_size:
        yield f"world size {before.world_size} -> {now.world_size}"
