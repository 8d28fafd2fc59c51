"""Put a socket's packets into a lane, and notice when none get through."""

import contextlib
import socket

from gridagent.wire.lanes import LANES, Lane

#: Names the lane of a request to an agent, so that the response takes it too.
LANE_HEADER = "Gridagent-Lane"


def mark(sock: socket.socket, lane: Lane) -> None:
    """Mark what this end sends from now on. A mark that the kernel refuses is left out: the data matters."""
    marks = LANES[lane]
    options = [(socket.IPPROTO_IP, socket.IP_TOS, marks.tos)]
    if sock.family == socket.AF_INET6:
        options.append((socket.IPPROTO_IPV6, socket.IPV6_TCLASS, marks.tos))
    if hasattr(socket, "SO_PRIORITY"):
        options.append((socket.SOL_SOCKET, socket.SO_PRIORITY, marks.priority))
    for option in options:
        with contextlib.suppress(OSError):
            sock.setsockopt(*option)


def end_on_silence(sock: socket.socket, silence_s: int) -> None:
    """Make a TCP connection fail once the peer's kernel has been silent for this long, even an idle one."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, max(1, silence_s // 2))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silence_s * 1000)
