"""Compact recent history that the console has received: GPU readings and job points. No I/O."""

from array import array
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from gridctl.model.live import JobRow, NodeRow

#: One entry per node every `EVERY_S`, and `KEPT` entries: ten minutes.
EVERY_S = 10.0
KEPT = 60
FIGURES = ("temp_c", "power_w", "util_pct")
GPUS_MAX = 64
_UNKNOWN = 0xFFFF
_NONE: tuple[int, int, "array[int]"] = (-1, 0, array("H"))
#: Per job. Beyond this every second point is dropped, which keeps the time span.
POINTS_MAX = 512
EVENTS_MAX = 32


class NodeFigures:
    """Recent readings of all nodes, so that a node's view also shows the time before it was opened.

    Two bytes a value: 3 kB for a node of 8 GPUs, 4 MB for 1,250 nodes, 30 MB for 10,000. A row without an
    update is unchanged, so its last values carry forward.
    """

    def __init__(self) -> None:
        self._rings: dict[str, tuple[int, int, array[int]]] = {}  # last tick, entry length, all entries
        self._gap_ticks: deque[int] = deque(maxlen=KEPT)  # ticks without an update from the controller

    def record(self, row: NodeRow, t_unix_s: float) -> None:
        """Record a node's row; only the first of each `EVERY_S` is kept."""
        tick = int(t_unix_s // EVERY_S)
        last, length, ring = self._rings.get(row.name, _NONE)
        if tick == last:
            return
        packed = _packed(row)
        width = len(packed)
        if tick < last or not width or length != width:
            ring = packed  # the first entry, a clock set back, or other hardware
        else:
            if tick > last + 1:
                ring.extend(self._since(last, tick, ring[-width:]))
            ring.extend(packed)
            if len(ring) > KEPT * width:
                del ring[: len(ring) - KEPT * width]
        self._rings[row.name] = (tick, width, ring)

    def record_gap(self, from_unix_s: float, to_unix_s: float) -> None:
        """Record that no updates arrived between these two times."""
        first, end = int(from_unix_s // EVERY_S) + 1, int(to_unix_s // EVERY_S)
        self._gap_ticks.extend(range(max(first, end - KEPT), end))

    def keep(self, names: Collection[str]) -> None:
        """Drop all nodes except `names`."""
        self._rings = {name: ring for name, ring in self._rings.items() if name in names}

    def history_for(self, row: NodeRow, t_unix_s: float) -> dict[str, list[list[int | None]]]:
        """Return the history of each figure and GPU until now, oldest first; None marks a gap."""
        gpus = min(row.gpus, GPUS_MAX)
        width = gpus * len(FIGURES)
        last, length, ring = self._rings.get(row.name, _NONE)
        if not width or length != width:
            return {figure: [[] for _ in range(gpus)] for figure in FIGURES}
        held = array("H", ring)
        held.extend(self._since(last, int(t_unix_s // EVERY_S) + 1, ring[-width:]))
        del held[: max(0, len(held) - KEPT * width)]
        return {
            figure: [[None if v == _UNKNOWN else v for v in held[at + gpu :: width]] for gpu in range(gpus)]
            for at, figure in zip(range(0, width, gpus), FIGURES, strict=True)
        }

    def _since(self, last: int, tick: int, held: "array[int]") -> "array[int]":
        """Return entries for the ticks between `last` and `tick`, in which the row had no update."""
        unknown, between = array("H", [_UNKNOWN] * len(held)), array("H")
        for missed in range(max(last + 1, tick - KEPT), tick):
            between.extend(unknown if missed in self._gap_ticks else held)
        return between


def _packed(row: NodeRow) -> "array[int]":
    """Pack a row's figures in order, each for all GPUs. The fast path covers nearly all rows."""
    gpus = min(row.gpus, GPUS_MAX)
    if len(row.temp_c) == len(row.power_w) == len(row.util_pct) == gpus:
        with suppress(TypeError, OverflowError):
            return array("H", row.temp_c + row.power_w + row.util_pct)  # type: ignore[arg-type]
    return array("H", (_entry(getattr(row, figure), gpu) for figure in FIGURES for gpu in range(gpus)))


def _entry(values: Sequence[int | None], gpu: int) -> int:
    value = values[gpu] if gpu < len(values) else None
    return _UNKNOWN if value is None else min(max(value, 0), _UNKNOWN - 1)


class JobPoint(NamedTuple):
    """One sample of a job. None means not reported, or not a number."""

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
            self._add(JobPoint(t_unix_s, row.step, row.loss, row.step_s or None))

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
        yield f"{before.state} -> {now.state}, at step {now.step}"
    if now.world_size != before.world_size:
        yield f"world size {before.world_size} -> {now.world_size}"
