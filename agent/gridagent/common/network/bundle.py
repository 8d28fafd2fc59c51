"""One byte stream over a TCP connection on each path, for hosts without MPTCP.

The user holds one end of a socket pair; a thread moves cells between the other end and the connections. Each
cell takes the first healthy path with room, so a faster path carries more. When a path falls silent, the
others repeat its unacknowledged cells, oldest first. It is used again once it answers.

Like TCP, this lies below the encryption: a forged cell can end a channel, but not change what it says.
"""

import atexit
import math
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from gridagent.common.network.cells import CELL_BYTES, Cell, Inbox, Outbox
from gridagent.common.network.paths import is_silent

#: The offset that is acknowledged, and the offset and size of the cell that follows.
_HEADER = struct.Struct(">QqI")
_NO_CELL = -1
_CHECK_S = 0.05
#: A process that ends closes all its connections within this time. One that closes alone is a lost path.
CLOSING_S = 3.0
#: How long the last bytes may take after the user has closed, and when the process exits.
_LINGER_S, _EXIT_S = 60.0, 2.0
#: As long as Linux's TCP tries by default.
_ALL_SILENT_S = 900.0
_HUNG_UP = select.POLLHUP | select.POLLERR

_running: dict["Bundle", threading.Thread] = {}


class _Connection:
    """A path's socket, with the cell that is half written and the one that is half read."""

    def __init__(self, name: str, sock: socket.socket) -> None:
        self.name, self.sock = name, sock
        self.silent = False
        self.acknowledged = 0  #: the last offset that we have sent on it
        self.unsent: list[memoryview] = []
        self._header = bytearray(_HEADER.size)
        self._cell: bytearray | None = None
        self._unfilled = memoryview(self._header)
        sock.setblocking(False)
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # Otherwise a slow path would queue megabytes, for which the others would have to wait.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, CELL_BYTES)
            # The kernel keeps trying, so that a path comes back even after a repair that takes days.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 2**31 - 1)

    def queue(self, acknowledged: int, offset: int = _NO_CELL, cell: Cell = b"") -> None:
        self.acknowledged = acknowledged
        self.unsent = [memoryview(_HEADER.pack(acknowledged, offset, len(cell))), memoryview(cell)]

    def write(self) -> None:
        with suppress(OSError):  # `read` reports a broken connection, after what it still holds
            count = self.sock.sendmsg(self.unsent, [], socket.MSG_NOSIGNAL)
            while self.unsent and count >= len(self.unsent[0]):
                count -= len(self.unsent.pop(0))
            if count:
                self.unsent[0] = self.unsent[0][count:]

    def read(self) -> tuple[int, int, Cell] | None:
        """Return what the peer has queued, once it is whole. Raises `OSError`, `ValueError`."""
        while True:
            while self._unfilled:
                try:
                    count = self.sock.recv_into(self._unfilled)
                except BlockingIOError:
                    return None
                if not count:
                    raise ConnectionError("closed by the peer")
                self._unfilled = self._unfilled[count:]
            acknowledged, offset, size = _HEADER.unpack(self._header)
            if (cell := self._cell) is not None:
                self._cell, self._unfilled = None, memoryview(self._header)
                return acknowledged, offset, cell
            if size > CELL_BYTES:
                raise ValueError(f"a cell of {size} bytes")
            self._cell = bytearray(size)
            self._unfilled = memoryview(self._cell)

    def close(self) -> None:
        with self.sock, suppress(OSError):
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)


class Bundle:
    """A `Multipath` over connections by their path's name. Closing `sock` ends it."""

    mechanism = "streams"

    def __init__(self, connections: Mapping[str, socket.socket], unreachable: Sequence[str] = ()) -> None:
        self.sock, self._inner = socket.socketpair()
        self.sockets = [self.sock, self._inner, *connections.values()]
        self.paths = [*connections, *unreachable]
        for end in (self.sock, self._inner):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4 * CELL_BYTES)
        self._inner.setblocking(False)
        self._open = [_Connection(name, sock) for name, sock in connections.items()]
        self._outbox, self._inbox = Outbox(), Inbox()
        self._lost = set(unreachable)
        self._closed_s: dict[str, float] = {}  #: paths that have closed within `CLOSING_S`
        self._checked_s = self._healthy_s = time.monotonic()
        self._linger_until_s = math.inf
        self._read_all = False
        _running[self] = threading.Thread(target=self._run, name="gridagent-paths", daemon=True)
        _running[self].start()

    def lost(self) -> list[str]:
        return [name for name in self.paths if name in self._lost]

    def _run(self) -> None:
        try:
            while not self._inbox.has_ended and self._check():
                self._move()
            for connection in self._open:
                connection.close()
            with suppress(OSError):  # as with TCP, sends fail now, but what has arrived can be read
                self._inner.shutdown(socket.SHUT_RD)
                self._inner.setblocking(True)
                self._deliver()
        finally:
            for sock in self.sockets[1:]:
                sock.close()
            del _running[self]

    def _move(self) -> None:
        """Wait until a socket is ready, and serve all that are."""
        ready = self._wait()
        user_events = ready.get(self._inner.fileno(), 0)
        if user_events & _HUNG_UP:
            self._linger_until_s = min(self._linger_until_s, time.monotonic() + _LINGER_S)
        if user_events & select.POLLIN:
            self._collect()
        for connection in list(self._open):
            events = ready.get(connection.sock.fileno(), 0)
            if events & select.POLLOUT:
                self._send(connection)
            if events & (select.POLLIN | _HUNG_UP):
                self._receive(connection)
        self._deliver()

    def _wait(self) -> dict[int, int]:
        poller = select.poll()
        wanted = select.POLLIN if self._wants_cells() else 0
        if self._inbox.peek():
            wanted |= select.POLLOUT
        if wanted or self._linger_until_s == math.inf:  # a hang-up is reported again and again
            poller.register(self._inner, wanted)
        for connection in self._open:
            has_news = self._outbox.due or connection.acknowledged != self._inbox.offset
            writes = bool(connection.unsent or has_news) and not connection.silent
            poller.register(connection.sock, select.POLLIN | (select.POLLOUT if writes else 0))
        return dict(poller.poll(_CHECK_S * 1e3))

    def _wants_cells(self) -> bool:
        return not self._read_all and self._outbox.has_room and len(self._outbox.due) < len(self._open)

    def _collect(self) -> None:
        while self._wants_cells():
            try:
                cell = self._inner.recv(CELL_BYTES)
            except BlockingIOError:
                return
            except OSError:
                cell = b""
            self._outbox.add(cell)
            self._read_all = not cell

    def _deliver(self) -> None:
        while data := self._inbox.peek():
            try:
                self._inbox.consume(self._inner.send(data, socket.MSG_NOSIGNAL))
            except BlockingIOError:
                return
            except OSError:  # the user has closed
                self._inbox.consume(len(data))

    def _send(self, connection: _Connection) -> None:
        if not connection.unsent:
            if self._outbox.due:
                connection.queue(self._inbox.offset, *self._outbox.take(connection.name))
            else:  # every path acknowledges, which also shows whether it is alive
                connection.queue(self._inbox.offset)
        connection.write()

    def _receive(self, connection: _Connection) -> None:
        try:
            if arrived := connection.read():
                acknowledged, offset, cell = arrived
                self._outbox.acknowledge(acknowledged)
                if offset != _NO_CELL:
                    self._inbox.add(offset, cell)
        except (OSError, ValueError):
            connection.close()
            self._open.remove(connection)
            self._outbox.take_back(connection.name)
            self._closed_s[connection.name] = time.monotonic()
            for other in self._open:  # make each send: the peer may have died behind a lost, idle path
                other.acknowledged = -1

    def _check(self) -> bool:
        """Fail over from silent paths. Return whether the stream goes on."""
        if (now_s := time.monotonic()) < self._checked_s + _CHECK_S:
            return bool(self._open)
        self._checked_s = now_s
        for connection in self._open:
            connection.silent = is_silent(connection.sock)
        silent = [connection.name for connection in self._open if connection.silent]
        if len(silent) < len(self._open):
            self._healthy_s = now_s
            closed = [name for name, at_s in self._closed_s.items() if now_s > at_s + CLOSING_S]
            for name in (*silent, *closed):
                self._lost.add(name)
                self._outbox.take_back(name)
                self._closed_s.pop(name, None)
        elif self._closed_s:
            return False
        return now_s < min(self._linger_until_s, self._healthy_s + _ALL_SILENT_S)


def finish_sending() -> None:
    """End all bundles, and wait briefly for their last bytes: unlike TCP's, they die with the process."""
    running, until_s = _running.copy(), time.monotonic() + _EXIT_S
    for bundle in running:
        with suppress(OSError):
            bundle.sock.shutdown(socket.SHUT_RDWR)
    for thread in running.values():
        with suppress(RuntimeError):  # it has not started yet
            thread.join(max(0.0, until_s - time.monotonic()))


atexit.register(finish_sending)
os.register_at_fork(after_in_child=_running.clear)
