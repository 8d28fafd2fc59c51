"""Take one checkpoint outside the schedule, at the next boundary that no rank has passed."""

import os
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.saving import CheckpointSaver
from gridagent.train.common.job_store import job_store
from gridagent.train.rank.runtime import Runtime
from gridagent.wire.preemption import Saved

#: The longest that the training thread waits to learn the boundary, beyond the store's own pace.
_DECISION_S = 5.0
#: A rank waits for the others' parts this long, and as long again as several times its own took.
_OTHERS_S, _OTHERS_FACTOR = 60.0, 4
_POLL_S = 0.05
_VOID = "void"
_PAUSE_MIN_S, _REQUESTS_PER_S = 0.01, 20_000
#: How long a rank that has given up waits for the store, whose host may be frozen.
_STORE_S = 2.0


def store_prefix(generation: int, name: str) -> str:
    """Return the name of an agreement in the job's store."""
    restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # torchrun's store outlives them
    return f"gridagent/preempt/{restarts}/{generation}/{name}"


class CommonCheckpoint:
    """One rank's part. Its own thread calls `all_ready`, then `write`; the training thread `step_ended`.

    It is void once the job is stalled or in another generation.
    """

    def __init__(self, runtime: Runtime, saver: CheckpointSaver, name: str) -> None:
        self._runtime, self._saver, self._generation = runtime, saver, runtime.generation
        ranks = sorted(set(range(runtime.world_size)).difference(runtime.absent))
        prefix = store_prefix(self._generation, name)
        self._agreement = StoreAgreement(job_store(), prefix, runtime.rank, ranks)
        self._is_deciding, self._step = False, -1
        self._saves = True
        self._decided, self._taken = threading.Event(), threading.Event()
        self.may_go_on = threading.Event()  #: the training thread waits for it at the boundary
        self.may_go_on.set()
        self.is_reached_by_all = False  #: known only after `watch_others`

    @property
    def is_outdated(self) -> bool:
        return self._runtime.generation != self._generation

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

    def reach(self, keeps_waiting: Callable[[], bool], *, saves: bool) -> None:
        """Return once this rank is at the boundary, where it `saves`. Raises `CheckpointError`."""
        self._saves = saves
        self._is_deciding = True  # before the step is read: the training thread now passes no boundary
        until_s = time.monotonic() + self._decision_s
        step = self._agreement.greatest("step", self._runtime.step + 1, lambda: time.monotonic() < until_s)
        self._step = -1 if step is None else step
        self._decided.set()
        while not self._taken.wait(_POLL_S):
            if not (self._runtime.step <= self._step and self._is_possible() and keeps_waiting()):
                self._step = -1
                raise CheckpointError("the ranks have not reached a common step boundary")

    def watch_others(self, keeps_waiting: Callable[[], bool]) -> None:
        """Find out, beside the write, whether all ranks reach the boundary. Call it after `all_ready`."""

        def watch() -> None:
            while not self._taken.wait(_POLL_S):
                if not keeps_waiting():
                    return
            self.is_reached_by_all = self._agreement.greatest("reached", 0, keeps_waiting) is not None

        threading.Thread(target=watch, name="gridagent-agreement", daemon=True).start()

    def write(self, keeps_waiting: Callable[[], bool]) -> Saved:
        """Return once all ranks have written their parts. Raises `CheckpointError`."""
        self.reach(keeps_waiting, saves=True)
        began_s = time.monotonic()
        name, trouble = self._saver.wait_until_stored()
        until_s = time.monotonic() + _OTHERS_S + _OTHERS_FACTOR * (time.monotonic() - began_s)
        failed = self._agreement.greatest(
            "written", 0 if name else self._runtime.rank + 1, lambda: time.monotonic() < until_s
        )
        self.is_reached_by_all |= failed is not None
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
        if self._saves:
            self._saver.save_now(loss, step_s)
        self._taken.set()
        return True

    @property
    def _decision_s(self) -> float:
        return _DECISION_S + 10 * self._agreement.pause_s

    def _is_possible(self) -> bool:
        return not (self.is_outdated or self._runtime.aborted or self._runtime.frozen)


class StoreAgreement:
    """Agrees on a number through the job's store, while the training threads use the process groups.

    The first of `ranks` reads the values of all, since a keyed store adds slowly.
    A rank also gives its value, and reads, in place of those that it `speaks_for`.
    """

    def __init__(
        self, store: Any, name: str, rank: int, ranks: Sequence[int], speaks_for: Sequence[int] = ()
    ) -> None:
        self._store, self._name, self._ranks = store, name, ranks
        self._own = {rank, *speaks_for}
        self._round: int | None = None
        self.pause_s = max(_PAUSE_MIN_S, len(ranks) / _REQUESTS_PER_S)
        self.is_broken = False  #: the store's host has ended

    def greatest(self, phase: str, value: int, keeps_waiting: Callable[[], bool]) -> int | None:
        """Return the greatest of all ranks' values. If one rank gives up first, all get None."""
        found: queue.SimpleQueue[int | None] = queue.SimpleQueue()

        def ask() -> None:
            try:
                found.put(self._exchange(self._key(phase), value, keeps_waiting))
            except (RuntimeError, ValueError):
                self.is_broken = True
                found.put(None)

        threading.Thread(target=ask, name="gridagent-agreement", daemon=True).start()
        while True:
            is_last = not keeps_waiting()
            try:
                return found.get(timeout=_STORE_S if is_last else self.pause_s)
            except queue.Empty:
                if is_last:
                    return None

    def _key(self, phase: str) -> str:
        """Use the first round whose first phase is still open: in the others, some rank has given up."""
        if self._round is None:
            self._round = 0
            while self._store.check([f"{self._name}/{self._round}/{phase}"]):
                self._round += 1
        return f"{self._name}/{self._round}/{phase}"

    def _exchange(self, key: str, value: int, keeps_waiting: Callable[[], bool]) -> int | None:
        store = self._store
        keys = [f"{key}/{rank}" for rank in self._ranks] if self._ranks[0] in self._own else []
        for rank in self._own:
            store.set(f"{key}/{rank}", str(value))
        while not store.check([key]):
            if keys and store.check(keys):
                store.compare_set(key, "", str(max(map(int, store.multi_get(keys)))))
            elif keeps_waiting():
                time.sleep(self.pause_s)
            else:
                store.compare_set(key, "", _VOID)
        outcome = store.get(key).decode()
        return None if outcome == _VOID else int(outcome)
