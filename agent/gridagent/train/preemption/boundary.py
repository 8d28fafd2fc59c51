"""Take one checkpoint outside the schedule, at the next boundary that no rank has passed."""

import os
import threading
import time
from collections.abc import Callable

from torch.distributed import distributed_c10d as c10d

from gridagent.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.saving import Saver
from gridagent.train.preemption.agreement import Agreement
from gridagent.train.runtime import Runtime
from gridagent.wire.preemption import Saved

#: The longest that the training thread waits to learn the boundary, beyond the store's own pace.
_DECISION_S = 5.0
#: A rank waits for the others' parts this long, and as long again as several times its own took.
_OTHERS_S, _OTHERS_FACTOR = 60.0, 4
_POLL_S = 0.05


class CommonCheckpoint:
    """One rank's part. Its own thread calls `all_ready`, then `write`; the training thread `step_ended`.

    It is void once the job is stalled or in another generation.
    """

    def __init__(self, runtime: Runtime, saver: Saver, name: str) -> None:
        self._runtime, self._saver, self._epoch = runtime, saver, runtime.epoch
        ranks = sorted(set(range(runtime.world_size)).difference(runtime.absent))
        restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # torchrun's store outlives them
        prefix = f"gridagent/preempt/{restarts}/{self._epoch}/{name}"
        self._agreement = Agreement(c10d._get_default_store(), prefix, runtime.rank, ranks)
        self._is_deciding, self._step = False, -1
        self._decided, self._taken = threading.Event(), threading.Event()

    @property
    def is_outdated(self) -> bool:
        return self._runtime.epoch != self._epoch

    @property
    def is_hopeless(self) -> bool:
        """Whether the generation's store is gone, and no other generation has taken its place."""
        return self._agreement.is_broken and not (self.is_outdated or self._runtime.frozen)

    @property
    def is_reached(self) -> bool:
        return self._taken.is_set()

    def all_ready(self, value: int, keeps_waiting: Callable[[], bool]) -> int | None:
        """Wait, while the job trains, until all ranks have called this. Return their greatest value."""
        return self._agreement.greatest("ready", value, lambda: self._is_possible() and keeps_waiting())

    def write(self, keeps_waiting: Callable[[], bool]) -> Saved:
        """Return once all ranks have written their parts. Raises `CheckpointError`."""
        self._is_deciding = True  # before the step is read: the training thread now passes no boundary
        until_s = time.monotonic() + self._decision_s
        step = self._agreement.greatest("step", self._runtime.step + 1, lambda: time.monotonic() < until_s)
        self._step = -1 if step is None else step
        self._decided.set()
        while not self._taken.wait(_POLL_S):
            if not (self._runtime.step <= self._step and self._is_possible() and keeps_waiting()):
                self._step = -1
                raise CheckpointError("the ranks have not reached a common step boundary")
        began_s = time.monotonic()
        name, trouble = self._saver.wait_until_stored()
        until_s = time.monotonic() + _OTHERS_S + _OTHERS_FACTOR * (time.monotonic() - began_s)
        failed = self._agreement.greatest(
            "written", 0 if name else self._runtime.rank + 1, lambda: time.monotonic() < until_s
        )
        time.sleep(4 * self._agreement.pause_s)  # the others must read that before the store's host exits
        if not name or failed:
            raise CheckpointError(
                trouble if not name else f"rank {(failed or 0) - 1} could not write its part"
            )
        if failed is None:
            raise CheckpointError("not all ranks have reported that their part is written")
        return Saved(name, self._step, trouble)

    def step_ended(self, loss: float | None, step_s: float) -> bool:
        """Begin to write if this is the boundary, and return whether it is."""
        if not self._is_deciding or self.is_outdated:
            return False
        self._decided.wait(self._decision_s)
        if self._step != self._runtime.step or self.is_reached:
            return False
        self._saver.save_now(loss, step_s)
        self._taken.set()
        return True

    @property
    def _decision_s(self) -> float:
        return _DECISION_S + 10 * self._agreement.pause_s

    def _is_possible(self) -> bool:
        return not (self.is_outdated or self._runtime.aborted or self._runtime.frozen)
