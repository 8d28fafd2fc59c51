"""Agree on a number through the job's store, while the training threads use the process groups."""

import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

_VOID = "void"
_PAUSE_MIN_S, _REQUESTS_PER_S = 0.01, 20_000
#: How long a rank that has given up waits for the store, whose host may be frozen.
_STORE_S = 2.0


class Agreement:
    """One rank's end. The first of `ranks` reads the values of all, since a keyed store adds slowly."""

    def __init__(self, store: Any, name: str, rank: int, ranks: Sequence[int]) -> None:
        self._store, self._name, self._rank, self._ranks = store, name, rank, ranks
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
        keys = [f"{key}/{rank}" for rank in self._ranks] if self._rank == self._ranks[0] else []
        store.set(f"{key}/{self._rank}", str(value))
        while not store.check([key]):
            if keys and store.check(keys):
                store.compare_set(key, "", str(max(map(int, store.multi_get(keys)))))
            elif keeps_waiting():
                time.sleep(self.pause_s)
            else:
                store.compare_set(key, "", _VOID)
        outcome = store.get(key).decode()
        return None if outcome == _VOID else int(outcome)
