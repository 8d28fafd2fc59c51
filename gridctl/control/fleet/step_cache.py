"""Cache the newest training steps of every rank, from the nodes' streams."""

import asyncio
from collections import deque
from collections.abc import Iterable

from gridagent.wire import StepEntry, StreamRecord

STEPS_MAX = 512
#: Steps by which a rank's reports may lag another's without the rank counting as behind.
LAG_STEPS_MAX = 16


class StepLog:
    """Fed from the node streams, read by the watch phase of a run."""

    def __init__(self) -> None:
        self._steps: dict[tuple[str, int], deque[tuple[int, StepEntry]]] = {}
        self._new_step = asyncio.Event()

    def feed(self, record: StreamRecord) -> None:
        """Store a `progress` record; ignore other kinds."""
        v = record.v
        if record.kind != "progress" or "step" not in v:
            return
        entry = StepEntry(
            v["step"], record.t_unix_s, v.get("step_s") or 0.0, v.get("loss"), v.get("grad_norm")
        )
        key = (str(v.get("job")), int(v.get("rank", -1)))
        self._steps.setdefault(key, deque(maxlen=STEPS_MAX)).append((int(v.get("epoch", 0)), entry))
        self._new_step.set()
        self._new_step = asyncio.Event()

    async def changed(self) -> None:
        """Wait for the next step of any rank."""
        await self._new_step.wait()

    def before(self, job: str, ranks: Iterable[int], epoch: int, count: int) -> dict[int, list[StepEntry]]:
        """Return the last `count` steps of each rank before generation `epoch`."""
        return {rank: self._steps_for(job, rank, epoch, new=False)[-count:] for rank in ranks}

    def after(self, job: str, ranks: Iterable[int], epoch: int) -> dict[int, list[StepEntry]]:
        """Return the steps of each rank from generation `epoch` on."""
        return {rank: self._steps_for(job, rank, epoch, new=True) for rank in ranks}

    def newest(self, job: str) -> list[StepEntry]:
        """Return the steps of the job's lowest rank that is not behind, oldest first; [] for an unknown job.

        Ranks report steps in batches, so a small lag does not mean that a rank trains more slowly.
        """
        by_rank = sorted(
            (rank, [entry for _, entry in kept]) for (name, rank), kept in self._steps.items() if name == job
        )
        furthest = max((entries[-1].step for _, entries in by_rank), default=0)
        return next((entries for _, entries in by_rank if entries[-1].step >= furthest - LAG_STEPS_MAX), [])

    def _steps_for(self, job: str, rank: int, epoch: int, *, new: bool) -> list[StepEntry]:
        kept = self._steps.get((job, rank), ())
        return [entry for generation, entry in kept if (generation >= epoch) == new]
