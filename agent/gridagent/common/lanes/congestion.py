"""Find signs of congestion: on a connection, in the adapters' counters and in the ranks' step times."""

import math
import socket
import statistics
import struct
import threading
from collections.abc import Mapping, Sequence

#: A round trip that exceeds the path's shortest by this much has waited in a queue.
QUEUED_US = 5000
#: A queue that empties sooner was a burst, most likely the copy's own.
STANDING_S = 0.05
QUEUE_SIGN = "round trips"
_QUEUE_EXPIRY_S = 0.1
#: Some marks are normal on a busy RoCE network.
MARKS_PER_S = 1000.0
SLOWDOWN = 1.2
#: A receiver delays its acknowledgement of so few, which looks like a queue.
_DELAYED_SEGMENTS = 2
_RECENT_STEPS, _STEPS_MIN = 3, 10
_COUNTERS = {"ecn_marked_total": "ECN marks", "cnp_total": "CNPs"}
_COUNTER_EXPIRY_S = 30.0
#: Of Linux's `struct tcp_info`: unacked, rtt, min_rtt, delivered_ce.
_TCP_INFO = struct.Struct("=24xI40xI76xI44xI")


class Queues:
    """Finds standing queues by the peer's address: a connection may begin and end within one. Thread-safe."""

    def __init__(self) -> None:
        self._shortest_us: dict[str, int] = {}
        self._queued_s: dict[str, tuple[float, float]] = {}  #: when a queue was first and last seen
        self._lock = threading.Lock()

    def add(self, address: str, rtt_us: int, shortest_us: int, unacked: int, now_s: float) -> None:
        """Take one connection's figures."""
        with self._lock:
            self._shortest_us[address] = min(shortest_us, self._shortest_us.get(address, shortest_us))
            if rtt_us - self._shortest_us[address] <= QUEUED_US:
                self._queued_s.pop(address, None)
            elif unacked > _DELAYED_SEGMENTS:  # the kernel's average alone lags behind a queue that is gone
                self._queued_s[address] = (self._queued_s.get(address, (now_s,))[0], now_s)

    def read(self, address: str, now_s: float) -> str:
        """Return the sign if a queue stands on the way to this address now, or ""."""
        first_s, last_s = self._queued_s.get(address, (now_s, now_s))
        has_queue = last_s - first_s >= STANDING_S and now_s - last_s < _QUEUE_EXPIRY_S
        return QUEUE_SIGN if has_queue else ""


class ConnectionSigns:
    """Watches one TCP connection for marks, and gives its round trips to `queues`."""

    def __init__(self, sock: socket.socket, queues: Queues) -> None:
        self._sock, self._queues, self.address = sock, queues, sock.getpeername()[0]
        self._marked = 0

    def read(self, now_s: float) -> str:
        """Return the sign of marks since the last call; "" if there are none, or the kernel does not say."""
        try:
            info = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            unacked, rtt_us, shortest_us, marked = _TCP_INFO.unpack(info)
        except (OSError, struct.error):
            return ""
        self._queues.add(self.address, rtt_us, shortest_us, unacked, now_s)
        before, self._marked = self._marked, marked
        return "ECN marks" if marked != before else ""


class CounterSigns:
    """Watches the congestion counters of RDMA adapters. A verdict holds until the counter is read again."""

    def __init__(self) -> None:
        self._last: dict[tuple[str, str], tuple[float, float, bool]] = {}  #: time, count, whether it is high

    def read(self, fresh: Mapping[str, Mapping[str, float]], now_s: float) -> str:
        """Take the values read since the last call, by device and metric. Return a sign, or ""."""
        self._last = {key: last for key, last in self._last.items() if now_s - last[0] < _COUNTER_EXPIRY_S}
        for device, values in fresh.items():
            for metric in _COUNTERS.keys() & values.keys():
                then_s, count, _ = self._last.get((device, metric), (now_s, math.inf, False))
                high = values[metric] - count > MARKS_PER_S * (now_s - then_s)
                self._last[device, metric] = (now_s, values[metric], high)
        return min((_COUNTERS[metric] for (_, metric), last in self._last.items() if last[2]), default="")


def steps_have_slowed(steps_s: Sequence[float]) -> bool:
    """Return whether all the newest steps are slow. One is not enough: taking a checkpoint slows one."""
    if len(steps_s) < _STEPS_MIN:
        return False
    return min(steps_s[-_RECENT_STEPS:]) > SLOWDOWN * statistics.median(steps_s[:-_RECENT_STEPS])
