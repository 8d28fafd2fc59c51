"""Decide before which steps a checkpoint is due: the same on all ranks, without a collective."""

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


class CheckpointTimer:
    """With a schedule in seconds, the first rank to write its decision to the job's store decides for all."""

    def __init__(self, rank: int) -> None:
        self._deletes_keys = rank == 0
        self._number, self._last_s = -1, -math.inf
        self._keys: list[str] = []

    def due(self, schedule: Schedule, step: int) -> int | None:
        """Return the due checkpoint's number, which decides its tiers, or None. Raises `CheckpointError`."""
        if step % schedule.every_steps:
            return None
        if not schedule.every_s:
            return step // schedule.every_steps
        proposal = self._number + 1 if time.monotonic() - self._last_s >= schedule.every_s else -1
        answer: queue.SimpleQueue[int] = queue.SimpleQueue()
        args = (c10d._get_default_store(), f"gridagent/checkpoint/{step}", proposal, answer)
        threading.Thread(target=self._agree, args=args, daemon=True).start()  # the store's host may be frozen
        try:
            number = answer.get(timeout=_STORE_S)
        except queue.Empty:
            raise CheckpointError("timed out asking the job's store whether a checkpoint is due") from None
        if number < 0:
            return None
        self._number, self._last_s = number, time.monotonic()
        return number

    def _agree(self, store: Any, key: str, ours: int, answer: queue.SimpleQueue[int]) -> None:
        try:
            answer.put(int(store.compare_set(key, "", str(ours))))
        except RuntimeError:  # the store's host died or finished: if it took a checkpoint, so should we
            answer.put(ours)
        if self._deletes_keys:
            self._keys.append(key)
            with contextlib.suppress(RuntimeError):
                if len(self._keys) > 64:
                    store.delete_key(self._keys.pop(0))
