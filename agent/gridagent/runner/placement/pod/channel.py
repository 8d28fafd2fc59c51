"""The connection between a pod's main process and the runner of one of its GPUs."""

import contextlib
import socket
from typing import Generic, TypeVar

import msgspec

T = TypeVar("T")
_MESSAGE_BYTES_MAX = 1 << 17


class RankNews(msgspec.Struct, frozen=True):
    """From a runner: the ranks of its process."""

    ranks: list[int] = []  #: its own, then those that the job continues without; []: it has none
    generation: int = 0
    is_recoverable: bool = False  #: if it dies, the other ranks wait for a replacement
    status: int | None = None  #: it has exited with this, by itself


class PodNews(msgspec.Struct, frozen=True):
    """To a runner: what the pods know."""

    rank: int = -1
    generation: int = 0  #: the newest in which some pod has seen that rank
    is_over: bool = False


class Channel(Generic[T]):
    """One end of a pair of sockets. It receives messages of the type `kind`, and never waits."""

    def __init__(self, descriptor: int, kind: type[T]) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.setblocking(False)
        self._socket.set_inheritable(False)
        self._kind = kind
        self._sent: object = None

    def send(self, message: msgspec.Struct) -> None:
        """Send a message, unless it is the same as the last."""
        if message != self._sent:
            with contextlib.suppress(OSError):  # the other end is stopped, or gone
                self._socket.send(msgspec.json.encode(message))
                self._sent = message

    def receive(self) -> list[T]:
        messages = []
        with contextlib.suppress(BlockingIOError):
            while True:
                try:
                    data = self._socket.recv(_MESSAGE_BYTES_MAX)
                except ConnectionResetError:  # it has exited with news unread; its own are still there
                    continue
                if not data:
                    break
                messages.append(msgspec.json.decode(data, type=self._kind))
        return messages

    def close(self) -> None:
        self._socket.close()


def socket_pair() -> tuple[int, int]:
    """Return the descriptors of a new channel's two ends."""
    first, second = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    return first.detach(), second.detach()
