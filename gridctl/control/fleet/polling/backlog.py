"""Routine work that waits its turn, so that a fault is not queued behind other nodes' samples."""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable

#: The sockets are read again after this much routine work.
SLICE_S = 0.0005
#: A node with this many batches waiting is served at once, which slows its reader down and bounds memory.
WAITING_MAX = 4


class Backlog:
    """Runs each node's work in order, and the node that has waited longest first."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[str, list[Callable[[], None]]] = OrderedDict()
        self._scheduled = False

    def add(self, node: str, work: Callable[[], None]) -> None:
        waiting = self._waiting.setdefault(node, [])
        waiting.append(work)
        if len(waiting) >= WAITING_MAX:
            self.flush(node)
        self._schedule()

    def flush(self, node: str) -> None:
        """Do a node's work now."""
        for work in self._waiting.pop(node, ()):
            work()

    def discard(self, node: str) -> None:
        self._waiting.pop(node, None)

    def _schedule(self) -> None:
        if self._waiting and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._work)

    def _work(self) -> None:
        self._scheduled, until_s = False, time.monotonic() + SLICE_S
        try:
            while self._waiting:
                self.flush(next(iter(self._waiting)))
                if time.monotonic() > until_s:
                    break
        finally:
            self._schedule()
