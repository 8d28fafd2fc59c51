"""Before which steps a checkpoint is due: the same on all ranks, without a collective."""

import contextlib
import math
import queue
import threading
import time
from typing import Any

from torch.distributed import distributed_c10d as c10d

from gridagent.checkpoint.rpc import CheckpointError
from gridagent.wire import Schedule

_STORE_S = 5.0


class Clock:
    """By seconds, the first rank that looks decides for all: its word in the job's store stands."""

    def __init__(self, rank: int) -> None:
        self._tidies = rank == 0
        self._number, self._last_s = -1, -math.inf
        self._keys: list[str] = []

    def due(self, schedule: Schedule, step: int) -> int | None:
        """The checkpoint's number, which decides its tiers; None: none is due. Raises `CheckpointError`."""
        if step % schedule.every_steps:
            return None
        if not schedule.every_s:
            return step // schedule.every_steps
        ours = self._number + 1 if time.monotonic() - self._last_s >= schedule.every_s else -1
        answer: queue.SimpleQueue[int] = queue.SimpleQueue()
        asked = (c10d._get_default_store(), f"gridagent/checkpoint/{step}", ours, answer)
        threading.Thread(target=self._agree, args=asked, daemon=True).start()  # its host may be frozen
        try:
            number = answer.get(timeout=_STORE_S)
        except queue.Empty:
            raise CheckpointError("the job's store does not say whether one is due") from None
        if number < 0:
            return None
        self._number, self._last_s = number, time.monotonic()
        return number

    def _agree(self, store: Any, key: str, ours: int, answer: queue.SimpleQueue[int]) -> None:
        try:
            answer.put(int(store.compare_set(key, "", str(ours))))
        except RuntimeError:  # its host has died or finished: if it has taken one, so should we
            answer.put(ours)
        if self._tidies:
            self._keys.append(key)
            with contextlib.suppress(RuntimeError):
                if len(self._keys) > 64:
                    store.delete_key(self._keys.pop(0))
