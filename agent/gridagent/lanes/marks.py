"""Put a socket's packets into a lane."""

import contextlib
import socket

from gridagent.wire.lanes import LANES, Lane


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
