"""Remember the paths to other agents, and choose one for each request."""

import contextlib
import threading
import time
from collections import Counter, deque
from collections.abc import Collection, Iterator, Sequence

from gridagent.common.network.paths import NetworkPath
from gridagent.wire.lanes import PathChange

#: How often a lost path is tried, beside the transfers.
RETRY_S = 5.0
_CHANGES_MAX = 256


class Route:
    """The paths to one agent. Thread-safe."""

    def __init__(self, traffic: str, peer: str, first: NetworkPath, changes: deque[PathChange]) -> None:
        self.paths = [first]
        self.ask_at_s = 0.0  #: when to ask the peer for its addresses
        self._traffic, self._peer, self._changes, self._lock = traffic, peer, changes, threading.Lock()
        self._busy = Counter[NetworkPath]()
        self._turns: dict[NetworkPath, int] = {}
        self._retry_at_s: dict[NetworkPath, float] = {}  #: of the paths that failed
        self._reported: set[NetworkPath] = set()

    @contextlib.contextmanager
    def take(self, tried: Collection[NetworkPath]) -> Iterator[tuple[NetworkPath, bool]]:
        """Yield the least busy healthy path, equal ones in turn, and whether another healthy one is left."""
        with self._lock:
            left = [path for path in self.paths if path not in tried] or self.paths
            healthy = [path for path in left if path not in self._retry_at_s]
            path = min(healthy or left, key=lambda path: (self._busy[path], self._turns.get(path, 0)))
            self._busy[path] += 1
            self._turns[path] = max(self._turns.values(), default=0) + 1
        try:
            yield path, len(healthy) > 1
        finally:
            with self._lock:
                self._busy[path] -= 1

    def failed(self, path: NetworkPath) -> None:
        with self._lock:
            self._retry_at_s[path] = time.monotonic() + RETRY_S

    def worked(self, path: NetworkPath, failures: dict[NetworkPath, str]) -> None:
        """Note a response. Only that shows that the `failures` before it were the paths', not the peer's."""
        with self._lock:
            self._retry_at_s.pop(path, None)
            if path in self._reported:
                self._reported.remove(path)
                self._report(path)
            for lost, why in failures.items():
                if lost in self._retry_at_s and lost not in self._reported:
                    self._reported.add(lost)
                    self._report(lost, str(path), why)

    def due_for_retry(self) -> list[NetworkPath]:
        """Return the failed paths that the caller should try now."""
        with self._lock:
            now_s = time.monotonic()
            due = [path for path, at_s in self._retry_at_s.items() if at_s <= now_s and path in self.paths]
            self._retry_at_s.update(dict.fromkeys(due, now_s + RETRY_S))
            return due

    def _report(self, path: NetworkPath, moved_to: str = "", why: str = "") -> None:
        self._changes.append(PathChange(self._traffic, self._peer, str(path), time.time(), moved_to, why))


class Routes:
    """The routes of one kind of traffic, from a node with these `addresses`."""

    def __init__(self, traffic: str, addresses: Sequence[str]) -> None:
        self.addresses, self._traffic = addresses, traffic
        self._routes: dict[tuple[str, str], Route] = {}
        self._changes = deque[PathChange](maxlen=_CHANGES_MAX)

    def to(self, peer: str, host: str) -> Route:
        new = Route(self._traffic, peer, NetworkPath(self.addresses[0], host), self._changes)
        return self._routes.setdefault((peer, host), new)

    def take_changes(self) -> list[PathChange]:
        """Return the changes since the last call."""
        return [self._changes.popleft() for _ in range(len(self._changes))]
