"""Cache the newest training steps of every rank, from the nodes' streams."""

import asyncio
import math
from array import array
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

from gridagent.wire import StepEntry, StreamRecord

STEPS_MAX = 512
#: A job may go back by thousands of short steps. So each rank gets its share of so many, up to the second.
_ALL_STEPS_MAX, LONG_STEPS_MAX = 2_000_000, 16_384
#: Steps by which a rank's reports may lag another's without the rank counting as behind.
LAG_STEPS_MAX = 16
#: A step is kept as its generation and the numbers of a `StepEntry`. As objects, 20,000 ranks need 3 GB.
_WIDTH = 6


class Steps(Sequence[StepEntry]):
    """Steps of one rank, as compact as the log has them."""

    def __init__(self, kept: "array[float]") -> None:
        self._kept = kept

    def __len__(self) -> int:
        return len(self._kept) // _WIDTH

    def __getitem__(self, index: Any) -> Any:
        places = range(0, len(self._kept), _WIDTH)[index]
        if isinstance(places, range):
            return [_entry(self._kept, at) for at in places]
        return _entry(self._kept, places)


class StepLog:
    """Fed from the node streams, read by the watch phase of a run."""

    def __init__(self) -> None:
        self._steps: dict[tuple[str, int], array[float]] = {}
        self._new_step = asyncio.Event()

    def feed(self, record: StreamRecord) -> None:
        """Store a `progress` record; ignore other kinds."""
        v = record.v
        if record.kind != "progress" or "step" not in v:
            return
        figures = [math.nan if (x := v.get(name)) is None else x for name in ("loss", "grad_norm")]
        entry = array("d", (v.get("epoch", 0), v["step"], record.t_unix_s, v.get("step_s") or 0.0, *figures))
        kept = self._steps.setdefault((str(v.get("job")), int(v.get("rank", -1))), array("d"))
        kept.extend(entry)
        most = max(STEPS_MAX, min(LONG_STEPS_MAX, _ALL_STEPS_MAX // len(self._steps)))
        if len(kept) > (most + most // 16) * _WIDTH:  # not for each step: it moves all others
            del kept[: -most * _WIDTH]
        self._new_step.set()
        self._new_step.clear()

    async def changed(self) -> None:
        """Wait for the next step of any rank."""
        await self._new_step.wait()

    def before(self, job: str, ranks: Iterable[int], epoch: int, count: int) -> dict[int, list[StepEntry]]:
        """Return the last `count` steps of each rank before generation `epoch`."""
        return {rank: self._steps_for(job, rank, epoch, count, new=False) for rank in ranks}

    def after(self, job: str, ranks: Iterable[int], epoch: int) -> dict[int, list[StepEntry]]:
        """Return the steps of each rank from generation `epoch` on."""
        return {rank: self._steps_for(job, rank, epoch, STEPS_MAX, new=True) for rank in ranks}

    def newest(self, job: str) -> list[StepEntry]:
        """Return the steps of the job's lowest rank that is not behind, oldest first; [] for an unknown job.

        Ranks report steps in batches, so a small lag does not mean that a rank trains more slowly.
        """
        last = {rank: kept[1 - _WIDTH] for (name, rank), kept in self._steps.items() if name == job}
        if not last:
            return []
        furthest = max(last.values())
        kept = self._steps[job, min(rank for rank, step in last.items() if step >= furthest - LAG_STEPS_MAX)]
        return [_entry(kept, at) for at in range(0, len(kept), _WIDTH)[-STEPS_MAX:]]

    def first_after_going_back(self, job: str, rank: int, since_unix_s: float) -> StepEntry | None:
        """Return a rank's first step after it has last gone back, if that was since then."""
        kept = self._steps.get((job, rank), array("d"))
        for at in reversed(range(_WIDTH, len(kept), _WIDTH)):
            if kept[at + 2] < since_unix_s:
                break
            if kept[at + 1] <= kept[at + 1 - _WIDTH]:
                return _entry(kept, at)
        return None

    def onward(self, job: str, rank: int, first_step: int, period_unix_s: tuple[float, float]) -> Steps:
        """Return the steps of a period that led to a rank's last one in it, from `first_step` on.

        Those that the rank has undone are left out. It is a copy, so it outlasts what the log drops.
        """
        kept, places = self._steps.get((job, rank), array("d")), list[int]()
        since_unix_s, until_unix_s = period_unix_s
        for at in reversed(range(0, len(kept), _WIDTH)):
            if kept[at + 2] >= until_unix_s:
                continue
            if kept[at + 2] < since_unix_s or kept[at + 1] < first_step:
                break
            if not places or kept[at + 1] < kept[places[-1] + 1]:
                places.append(at)
        return Steps(array("d", (value for at in reversed(places) for value in kept[at : at + _WIDTH])))

    def _steps_for(self, job: str, rank: int, epoch: int, count: int, *, new: bool) -> list[StepEntry]:
        kept = self._steps.get((job, rank), ())
        newest_first = reversed(range(0, len(kept), _WIDTH)[-STEPS_MAX if new else 0 :])
        places = islice((at for at in newest_first if (kept[at] >= epoch) == new), count)
        return [_entry(kept, at) for at in places][::-1]


def _entry(kept: Sequence[float], at: int) -> StepEntry:
    step, t_unix_s, step_s, *figures = kept[at + 1 : at + _WIDTH]
    return StepEntry(int(step), t_unix_s, step_s, *(None if math.isnan(x) else x for x in figures))
