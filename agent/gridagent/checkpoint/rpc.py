"""Calls to a node's vault over its Unix socket: a verb, arguments, perhaps a descriptor; then one answer."""

import contextlib
import os
import socket
from collections.abc import Sequence
from typing import Any, TypeVar

import msgspec

T = TypeVar("T")
NICE = 10


class CheckpointError(Exception):
    """A checkpoint cannot be written or read; the text says which part and why."""


class Line:
    """One caller's connection. Raises `CheckpointError`; once a call has had no answer it is `broken`."""

    def __init__(self, path: str) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)  # a vault that is stopped takes nobody from its backlog
        try:
            self.socket.connect(path)
        except OSError as error:
            self.close()
            raise CheckpointError(f"this node's vault does not run: {error}") from None

    @property
    def broken(self) -> bool:
        return self.socket.fileno() < 0

    def call(
        self, verb: str, args: Any, answer: type[T], timeout_s: float = 60.0, files: Sequence[int] = ()
    ) -> T:
        try:
            self.socket.settimeout(timeout_s)
            send(self.socket, verb, args, files)
            error, value, _ = receive(self.socket)
        except (OSError, EOFError) as failure:
            self.close()
            raise CheckpointError(f"this node's vault gave no answer: {failure}") from None
        if error:
            raise CheckpointError(error)
        return msgspec.msgpack.decode(value, type=answer)

    def close(self) -> None:
        self.socket.close()


def give_way() -> None:
    """For both ends: this thread, and those that it starts, leave a core that a training wants to it.

    Not SCHED_IDLE: where all cores are busy, a checkpoint must still come to its end.
    """
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, max(NICE, os.getpriority(os.PRIO_PROCESS, 0)))
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def send(connection: socket.socket, word: str, value: Any, files: Sequence[int] = ()) -> None:
    """`word`: a call's verb; of an answer what went wrong, or nothing. Raises `OSError`."""
    body = msgspec.msgpack.encode((word, value))
    socket.send_fds(connection, [len(body).to_bytes(4)], list(files))
    connection.sendall(body)


def receive(connection: socket.socket) -> tuple[str, msgspec.Raw, list[int]]:
    """What `send` was given. Raises `OSError`, `EOFError`."""
    head, files, _, _ = socket.recv_fds(connection, 4, 1)
    body = bytearray(int.from_bytes(head))
    rest = memoryview(body)
    while rest and (count := connection.recv_into(rest)):
        rest = rest[count:]
    if rest or not body:
        for file in files:
            os.close(file)
        raise EOFError("it has ended")
    return (*msgspec.msgpack.decode(body, type=tuple[str, msgspec.Raw]), files)
