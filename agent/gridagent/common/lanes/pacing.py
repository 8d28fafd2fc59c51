"""Hold back a node's background copies, but none beyond its own deadline."""

import math
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator

from gridagent.common.lanes.congestion import ConnectionSigns, Queues
from gridagent.common.lanes.marks import mark
from gridagent.common.lanes.rate import PERIOD_S, RateLimit
from gridagent.wire.lanes import Lane, Pacing

#: What the agent has said of congestion counts for this long.
_SIGN_EXPIRY_S = 5.0
#: Routes change, so the shortest round trips are forgotten between copies after this long.
_SHORTEST_EXPIRY_S = 3600.0
#: One write lasts about this long at the limit; a longer burst would itself build a queue.
_SLICE_S, _SLICE_BYTES_MIN, _SLICE_BYTES_MAX = 0.002, 16 << 10, 256 << 10
#: A copy that is held to its deadline still needs a moment for its last bytes and its manifest.
_OVERDUE_S = 1.0


class Pacer:
    """The background traffic of one node. Thread-safe."""

    def __init__(self, *, enabled: bool = True) -> None:
        self.queues = Queues()
        self.cordoned = False
        self._enabled, self._limit, self._lock = enabled, RateLimit(), threading.Lock()
        #: Queues are judged path by path: under one limit, a full path would hold back an idle one.
        self._by_address = defaultdict[str, RateLimit](lambda: RateLimit(self._limit.backoffs))
        self._copies, self._promoted = 0, Counter[str]()
        self._sign, self._sign_until_s, self._forget_at_s = "", 0.0, 0.0

    def set_node_state(self, sign: str, *, cordoned: bool) -> None:
        """Take what only the agent knows: the node's sign of congestion, and whether it is cordoned."""
        self._sign, self._sign_until_s, self.cordoned = sign, time.monotonic() + _SIGN_EXPIRY_S, cordoned

    def status(self) -> Pacing:
        with self._lock:
            paths_bytes_per_s = sum(one.bytes_per_s for one in self._by_address.values()) or math.inf
            bytes_per_s = min(self._limit.bytes_per_s, paths_bytes_per_s)
            limit = bytes_per_s if self._copies and bytes_per_s < math.inf else None
            return Pacing(self._copies, limit, dict(self._limit.backoffs), dict(self._promoted))

    def slice_bytes(self, address: str) -> int:
        """Return how much to write to this address at a time."""
        bytes_per_s = min(self._limit.bytes_per_s, self._by_address.get(address, self._limit).bytes_per_s)
        return int(min(max(bytes_per_s * _SLICE_S, _SLICE_BYTES_MIN), _SLICE_BYTES_MAX))

    def enter(self) -> None:
        """Count a copy that begins."""
        with self._lock:
            if not self._copies:
                self._limit.reset(now_s := time.monotonic())
                self._by_address.clear()
                if now_s >= self._forget_at_s:
                    self.queues, self._forget_at_s = Queues(), now_s + _SHORTEST_EXPIRY_S
            self._copies += 1

    def leave(self, reason: str) -> None:
        """Count a copy that is promoted for a reason, or has ended ("")."""
        with self._lock:
            self._copies -= 1
            if reason:
                self._promoted[reason] += 1

    def admit(self, size_bytes: int, sign: str, latest_s: float, address: str) -> float:
        """Let the bytes go and return 0, or return the seconds to wait before asking again."""
        with self._lock:
            now_s, path = time.monotonic(), self._by_address[address]
            if (wait_s := min(max(self._limit.free_at_s, path.free_at_s), latest_s) - now_s) > 0:
                return wait_s
            if self._enabled:
                told = self._sign if now_s < self._sign_until_s else ""
                self._limit.sent(size_bytes, sign or told, now_s)
                path.sent(size_bytes, self.queues.read(address, now_s), now_s)
            return 0.0


class Flow:
    """A transfer that stays in one lane and is not paced."""

    def __init__(self, lane: Lane) -> None:
        self.lane = lane

    def promote(self, reason: str) -> None:
        """Leave the background lane, if it is in it."""

    def slices(self, sock: socket.socket, pieces: Iterable[memoryview]) -> Iterator[memoryview]:
        """Yield a request's body, each slice when it may be written to the socket."""
        yield from pieces


class BackgroundFlow(Flow):
    """One copy of a checkpoint. No byte is held longer than an even pace over `budget_s` would hold it."""

    def __init__(self, pacer: Pacer, budget_s: float) -> None:
        super().__init__("background")
        self.total_bytes = 0  #: nothing is held back until it is set
        self._pacer, self._budget_s, self._began_s = pacer, budget_s, time.monotonic()
        self._sent_bytes, self._lock = 0, threading.Lock()
        pacer.enter()

    def promote(self, reason: str) -> None:
        with self._lock:
            if self.lane == "background":
                self.lane = "replication"
                self._pacer.leave(reason)

    def close(self) -> None:
        self.promote("")

    def wait(self, size_bytes: int, sign: str = "", address: str = "") -> None:
        """Block until so many bytes may go."""
        with self._lock:
            share = self._sent_bytes / self.total_bytes if self._sent_bytes < self.total_bytes else 0.0
            self._sent_bytes += size_bytes
        latest_s = self._began_s + share * self._budget_s
        while self.lane == "background":
            if self._pacer.cordoned:
                self.promote("node cordoned")
            elif time.monotonic() > self._began_s + self._budget_s + _OVERDUE_S:
                self.promote("overdue")
            elif wait_s := self._pacer.admit(size_bytes, sign, latest_s, address):
                time.sleep(min(wait_s, PERIOD_S))
            else:
                return

    def slices(self, sock: socket.socket, pieces: Iterable[memoryview]) -> Iterator[memoryview]:
        signs, sign = ConnectionSigns(sock, self._pacer.queues), ""
        for piece in pieces:
            rest = piece
            while rest:
                size_bytes = min(len(rest), self._pacer.slice_bytes(signs.address))
                self.wait(size_bytes, sign, signs.address)
                sign = signs.read(time.monotonic())  # after the wait, when the last slice should have arrived
                if self.lane != "background":
                    mark(sock, self.lane)
                    size_bytes = len(rest)
                yield rest[:size_bytes]
                rest = rest[size_bytes:]
