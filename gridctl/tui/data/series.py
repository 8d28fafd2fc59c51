"""What the console itself has heard of late, kept small: figures of every GPU, points of every job. Pure."""

from array import array
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from gridctl.model.live import JobRow, NodeRow

#: One entry of a node in so many seconds, and so many of them: ten minutes.
EVERY_S = 10.0
KEPT = 60
FIGURES = ("temp_c", "power_w", "util_pct")
GPUS_MAX = 64
_UNKNOWN = 0xFFFF
_NONE: tuple[int, int, "array[int]"] = (-1, 0, array("H"))
#: Of a job. When there are more, every second one is let go: they reach back as far as before.
POINTS_MAX = 512
EVENTS_MAX = 32


class NodeFigures:
    """Of all nodes, so that who opens one sees what led there, not only what follows.

    Two bytes a figure: 3 kB for a node of 8 GPUs, 4 MB for 1,250 nodes, 30 MB for 10,000. A row that is not
    told has not changed: what it said last holds on.
    """

    def __init__(self) -> None:
        self._rings: dict[str, tuple[int, int, array[int]]] = {}  # tick of the last entry, its length, all
        self._deaf: deque[int] = deque(maxlen=KEPT)  # ticks without a line of the controller

    def take(self, row: NodeRow, t_unix_s: float) -> None:
        """What was told of a node; the first row of each `EVERY_S` is kept."""
        tick = int(t_unix_s // EVERY_S)
        last, length, ring = self._rings.get(row.name, _NONE)
        if tick == last:
            return
        packed = _packed(row)
        room = len(packed)
        if tick < last or not room or length != room:
            ring = packed  # the first one, another clock, or another machine
        else:
            if tick > last + 1:
                ring.extend(self._since(last, tick, ring[-room:]))
            ring.extend(packed)
            if len(ring) > KEPT * room:
                del ring[: len(ring) - KEPT * room]
        self._rings[row.name] = (tick, room, ring)

    def deaf(self, from_unix_s: float, to_unix_s: float) -> None:
        """Nothing was heard between these two."""
        first, end = int(from_unix_s // EVERY_S) + 1, int(to_unix_s // EVERY_S)
        self._deaf.extend(range(max(first, end - KEPT), end))

    def keep(self, names: Collection[str]) -> None:
        """Lets go of all other nodes."""
        self._rings = {name: its for name, its in self._rings.items() if name in names}

    def of(self, row: NodeRow, t_unix_s: float) -> dict[str, list[list[int | None]]]:
        """Of each figure and GPU what was told until now, the oldest first; None: nothing."""
        gpus = min(row.gpus, GPUS_MAX)
        room = gpus * len(FIGURES)
        last, length, ring = self._rings.get(row.name, _NONE)
        if not room or length != room:
            return {figure: [[] for _ in range(gpus)] for figure in FIGURES}
        held = array("H", ring)
        held.extend(self._since(last, int(t_unix_s // EVERY_S) + 1, ring[-room:]))
        del held[: max(0, len(held) - KEPT * room)]
        return {
            figure: [[None if v == _UNKNOWN else v for v in held[at + gpu :: room]] for gpu in range(gpus)]
            for at, figure in zip(range(0, room, gpus), FIGURES, strict=True)
        }

    def _since(self, last: int, tick: int, held: "array[int]") -> "array[int]":
        """Entries for the ticks between, in which nothing new was told."""
        unknown, between = array("H", [_UNKNOWN] * len(held)), array("H")
        for missed in range(max(last + 1, tick - KEPT), tick):
            between.extend(unknown if missed in self._deaf else held)
        return between


def _packed(row: NodeRow) -> "array[int]":
    """Its figures one after the other, each of all GPUs. Nearly always they are as they have to be."""
    gpus = min(row.gpus, GPUS_MAX)
    if len(row.temp_c) == len(row.power_w) == len(row.util_pct) == gpus:
        with suppress(TypeError, OverflowError):
            return array("H", row.temp_c + row.power_w + row.util_pct)  # type: ignore[arg-type]
    return array("H", (_entry(getattr(row, figure), gpu) for figure in FIGURES for gpu in range(gpus)))


def _entry(values: Sequence[int | None], gpu: int) -> int:
    value = values[gpu] if gpu < len(values) else None
    return _UNKNOWN if value is None else min(max(value, 0), _UNKNOWN - 1)


class JobPoint(NamedTuple):
    """One moment of a job. None: it was not told, or is no number."""

    t_unix_s: float
    step: int
    loss: float | None
    step_s: float | None


class JobPoints:
    """Of one job, since the console heard of it first."""

    def __init__(self, since_unix_s: float) -> None:
        self.since_unix_s = since_unix_s
        self.points: list[JobPoint] = []
        self.events: deque[tuple[float, str]] = deque(maxlen=EVENTS_MAX)
        self._row: JobRow | None = None

    def take(self, row: JobRow, t_unix_s: float) -> None:
        """What was told of it; the same step is kept once."""
        before, self._row = self._row, row
        if before is not None:
            self.events.extend((t_unix_s, text) for text in _events(before, row))
        if before is None or (before.step, before.loss) != (row.step, row.loss):
            self._add(JobPoint(t_unix_s, row.step, row.loss, row.step_s or None))

    def deaf(self, t_unix_s: float) -> None:
        """Nothing was heard for a while until now: no line leads over that."""
        if self.points:
            self._add(JobPoint(t_unix_s, self.points[-1].step, None, None))

    def _add(self, point: JobPoint) -> None:
        if len(self.points) >= POINTS_MAX:
            self.points = [its for at, its in enumerate(self.points) if at % 2 == 0 or its.loss is None]
        if len(self.points) >= POINTS_MAX:
            del self.points[: POINTS_MAX // 2]
            self.since_unix_s = self.points[0].t_unix_s
        self.points.append(point)


def _events(before: JobRow, now: JobRow) -> Iterable[str]:
    if now.epoch != before.epoch:
        yield f"epoch {before.epoch} -> {now.epoch}, at step {now.step}"
    if now.step < before.step:
        yield f"went back from step {before.step} to {now.step}"
    if now.state != before.state:
        yield f"{before.state} -> {now.state}, at step {now.step}"
    if now.world_size != before.world_size:
        yield f"world size {before.world_size} -> {now.world_size}"
