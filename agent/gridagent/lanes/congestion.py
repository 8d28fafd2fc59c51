"""Find signs of congestion: on a connection, in the adapters' counters and in the ranks' step times."""

import math
import socket
import statistics
import struct
from collections.abc import Mapping, Sequence

#: A round trip that exceeds the path's shortest by this much has waited in a queue.
QUEUED_US = 5000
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


class ConnectionSigns:
    """Watches one TCP connection.

    `shortest_us`, by address, is shared with other connections: one that begins in a queue sees none.
    """

    def __init__(self, sock: socket.socket, shortest_us: dict[str, int]) -> None:
        self._sock, self._shortest_us, self._address = sock, shortest_us, sock.getpeername()[0]
        self._marked = self._rtt_us = 0

    def read(self) -> str:
        """Return the sign seen since the last call; "" if there is none, or the kernel does not say."""
        try:
            info = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            unacked, rtt_us, shortest_us, marked = _TCP_INFO.unpack(info)
        except (OSError, struct.error):
            return ""
        shortest_us = min(shortest_us, self._shortest_us.get(self._address, shortest_us))
        self._shortest_us[self._address] = shortest_us
        before, self._marked = self._marked, marked
        # The kernel's average lags: while it falls, the queue may be long gone.
        rising, self._rtt_us = rtt_us > self._rtt_us, rtt_us
        if marked != before:
            return "ECN marks"
        return (
            "round trips"
            if rising and unacked > _DELAYED_SEGMENTS and rtt_us - shortest_us > QUEUED_US
            else ""
        )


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
