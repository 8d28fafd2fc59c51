"""Open one byte stream over all paths to a peer: with MPTCP if that reaches them all, else as a `Bundle`.

Each connection begins with a greeting: the stream's tag, the index of its path, and a bit for every path that
has connected. An MPTCP connection has no bits.
"""

import hashlib
import ipaddress
import os
import select
import socket
import time
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from typing import Protocol

from gridagent.common.network import mptcp
from gridagent.common.network.bundle import CLOSING_S, Bundle
from gridagent.common.network.paths import NetworkPath, connect

TAG_BYTES = 30
#: How long the other paths may take once one has connected, and once one has greeted.
_CONNECT_GRACE_S, _GREETING_GRACE_S = 0.25, 1.0
_POLL_S = 0.001


class Multipath(Protocol):
    """One end of a byte stream over several paths. Both ends name a path "CALLER -> CALLEE"."""

    mechanism: str
    sock: socket.socket  #: to read, write and close
    sockets: list[socket.socket]  #: all that it holds
    paths: list[str]

    def lost(self) -> list[str]:
        """Return the paths that it has had to do without at some time. Safe in any thread."""


class Subflows:
    """A `Multipath` that the kernel runs. It sees a loss only when `lost` is called."""

    mechanism = "mptcp"

    def __init__(self, sock: socket.socket, *, calls: bool) -> None:
        self.sock, self.sockets, self._calls = sock, [sock], calls
        self.paths = list(self._silence())
        self._lost: set[str] = set()
        self._closed_s: dict[str, float] = {}

    def lost(self) -> list[str]:
        silence, now_s = self._silence(), time.monotonic()
        self.paths = list(dict.fromkeys([*self.paths, *silence]))
        if not all(silence.values()):
            for name in self.paths:
                closed = name not in silence and now_s > self._closed_s.setdefault(name, now_s) + CLOSING_S
                if closed or silence.get(name):
                    self._lost.add(name)
        return [name for name in self.paths if name in self._lost]

    def _silence(self) -> dict[str, bool]:
        return {
            str(path if self._calls else NetworkPath(path.remote, path.local)): silent
            for path, silent in mptcp.subflows(self.sock).items()
        }


def tag_of(name: bytes) -> bytes:
    """Return what stands for a stream's name in its greetings."""
    return hashlib.sha256(name).digest()[:TAG_BYTES]


def call(
    paths: Sequence[NetworkPath],
    port: int,
    tag: bytes,
    timeout_s: float,
    *,
    try_mptcp: bool,
    lost: Collection[str] = (),
) -> Multipath:
    """Open the caller's end, without waiting for paths known as `lost`. Raises `OSError` if none works."""
    if try_mptcp and not lost and mptcp.is_set_up(len(paths)):
        with suppress(OSError, ValueError):
            return _call_mptcp(paths, port, tag)
    connected = _connect_all(paths, port, timeout_s, lost)
    bits = sum(1 << index for index in connected)
    for index, sock in connected.items():
        with suppress(OSError):  # the bundle finds it closed
            sock.sendall(tag + bytes([index, bits]))
    unreachable = [str(path) for index, path in enumerate(paths) if index not in connected]
    return Bundle({str(paths[index]): connected[index] for index in sorted(connected)}, unreachable)


def _call_mptcp(paths: Sequence[NetworkPath], port: int, tag: bytes) -> Subflows:
    """The kernel makes do with one path without a word, so greet only once it has them all."""
    wanted = {str(ipaddress.ip_address(path.remote)) for path in paths}
    with ExitStack() as on_error:
        sock = on_error.enter_context(connect(paths[0], port, _CONNECT_GRACE_S, mptcp=True))
        sock.sendall(tag)  # subflows may wait for the first data
        until_s = time.monotonic() + _CONNECT_GRACE_S
        while wanted - {path.remote for path in mptcp.subflows(sock)}:
            if time.monotonic() > until_s:
                raise TimeoutError("a path has no subflow")
            time.sleep(_POLL_S)
        sock.sendall(bytes(2))
        sock.settimeout(None)
        on_error.pop_all()
    return Subflows(sock, calls=True)


def _connect_all(
    paths: Sequence[NetworkPath], port: int, timeout_s: float, lost: Collection[str]
) -> dict[int, socket.socket]:
    poller, errors = select.poll(), dict.fromkeys(paths, "timed out")
    pending: dict[int, tuple[int, socket.socket]] = {}
    connected: dict[int, socket.socket] = {}
    for index, path in enumerate(paths):
        try:
            sock = connect(path, port, 0)
        except OSError as error:
            errors[path] = str(error.strerror)
            continue
        pending[sock.fileno()] = index, sock
        poller.register(sock, select.POLLOUT)
    until_s = time.monotonic() + timeout_s
    while pending and (ready := poller.poll(max(0.0, until_s - time.monotonic()) * 1e3)):
        for descriptor, _ in ready:
            poller.unregister(descriptor)
            index, sock = pending.pop(descriptor)
            if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                errors[paths[index]] = os.strerror(code)
                sock.close()
            else:
                connected[index] = sock
        if connected:
            hopeful = any(str(paths[index]) not in lost for index, _ in pending.values())
            until_s = min(until_s, time.monotonic() + (_CONNECT_GRACE_S if hopeful else 0.0))
    for _, sock in pending.values():
        sock.close()
    if not connected:
        raise ConnectionError("; ".join(f"{path}: {why}" for path, why in errors.items()))
    return connected


class Arrival:
    """The connections of one stream that have greeted the callee."""

    def __init__(self) -> None:
        self.due_s = time.monotonic() + _GREETING_GRACE_S  #: when to `open` it without the rest
        self._connections: dict[int, tuple[str, socket.socket]] = {}
        self._bits = 0

    def add(self, sock: socket.socket, greeting: bytes) -> bool:
        """Take a connection, and return whether it was the last."""
        index, self._bits = greeting[TAG_BYTES:]
        if index in self._connections:
            sock.close()
            return False
        caller = "?"
        with suppress(OSError):  # reset since
            caller = sock.getpeername()[0]
        self._connections[index] = str(NetworkPath(caller, sock.getsockname()[0])), sock
        return len(self._connections) >= self._bits.bit_count()

    def open(self) -> Multipath:
        connections = dict(self._connections[index] for index in sorted(self._connections))
        if self._bits:
            return Bundle(connections)
        return Subflows(next(iter(connections.values())), calls=False)

    def close(self) -> None:
        for _, sock in list(self._connections.values()):
            sock.close()
