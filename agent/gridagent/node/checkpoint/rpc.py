"""Call a node's checkpoint server over its Unix socket: verb, arguments, optional descriptor, one reply."""

import contextlib
import os
import socket
from collections.abc import Sequence
from typing import Any, TypeVar

import msgspec

from gridagent.errors import GridagentError

T = TypeVar("T")
NICE = 10


class CheckpointError(GridagentError):
    """A checkpoint cannot be written or read; the text says which part and why."""


class RpcConnection:
    """One client connection. Raises `CheckpointError`; it is `broken` after a call gets no reply."""

    def __init__(self, path: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)  # connect would block on a stopped server's full backlog
        try:
            self.socket.connect(path)
        except OSError as error:
            self.close()
            raise CheckpointError(f"this node's checkpoint server is not running: {error}") from error

    @property
    def broken(self) -> bool:
        return self.socket.fileno() < 0

    def call(
        self, verb: str, args: Any, reply_type: type[T], timeout_s: float = 60.0, files: Sequence[int] = ()
    ) -> T:
        try:
            self.socket.settimeout(timeout_s)
            send(self.socket, verb, args, files)
            error, value, _ = receive(self.socket)
        except (OSError, EOFError) as failure:
            self.close()
            raise CheckpointError(f"this node's checkpoint server did not respond: {failure}") from failure
        if error:
            raise CheckpointError(error)
        return msgspec.msgpack.decode(value, type=reply_type)

    def close(self) -> None:
        self.socket.close()


def lower_priority() -> None:
    """Lower the CPU priority of this thread and those it starts, in favour of training. Used by both ends.

    Not SCHED_IDLE: a checkpoint must finish even if all cores are busy.
    """
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, max(NICE, os.getpriority(os.PRIO_PROCESS, 0)))
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def send(connection: socket.socket, verb_or_error: str, value: Any, files: Sequence[int] = ()) -> None:
    """Send a message. `verb_or_error` is a call's verb, or a reply's error ("" if none). Raises `OSError`."""
    body = msgspec.msgpack.encode((verb_or_error, value))
    socket.send_fds(connection, [len(body).to_bytes(4)], list(files))
    connection.sendall(body)


def receive(connection: socket.socket, bytes_max: int = 1 << 32) -> tuple[str, msgspec.Raw, list[int]]:
    """Receive what `send` sent. Raises `OSError` or `EOFError`."""
    head, files, _, _ = socket.recv_fds(connection, 4, 1)
    with contextlib.ExitStack() as on_failure:
        for file in files:
            on_failure.callback(os.close, file)
        if (size := int.from_bytes(head)) > bytes_max:
            raise EOFError(f"a message of {size} bytes is too long")
        rest = memoryview(body := bytearray(size))
        while rest and (count := connection.recv_into(rest)):
            rest = rest[count:]
        if rest or not body:
            raise EOFError("connection closed")
        try:
            verb_or_error, value = msgspec.msgpack.decode(body, type=tuple[str, msgspec.Raw])
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise EOFError(f"invalid message: {error}") from None
        on_failure.pop_all()
    return verb_or_error, value, files
