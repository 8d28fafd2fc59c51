"""A training process tells its runner which ranks it has, with or without an agent."""

import atexit
import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator

import msgspec

from gridagent.wire.sizes import SizeLimits

#: The variable with the name of the runner's abstract socket for this process.
RUNNER_SOCKET = "GRIDAGENT_RUNNER_SOCKET"
#: Set to 1 below `gridagent pod`.
IN_POD = "GRIDAGENT_IN_POD"
_POLL_S = 0.1
_REPORT_BYTES_MAX = 1 << 17
_SENDER = struct.Struct("iII")  # pid, uid, gid
_exit_status: list[int] = []
_sources: list[Callable[[], "RankReport"]] = []
_senders: list[Callable[[], None]] = []


class RankReport(msgspec.Struct, frozen=True):
    """The ranks that a training process holds, and how it is doing. Sent whenever it changes."""

    ranks: list[int] = []  #: its own, then those that the job continues without; []: it has none
    epoch: int = 0
    recoverable: bool = False
    session: str = ""
    stalled: bool = False  #: it is blocked in an aborted step
    status: int | None = None  #: it is about to exit with this
    leaving: str = ""  #: why all ranks stop, for the scheduler to start them again
    program: str = ""  #: `Seat.program`
    size_limits: SizeLimits | None = None  #: None: the job has no range of sizes


class Inbox:
    """The socket on which a runner receives its processes' reports."""

    def __init__(self, name: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        # With the host's network, all users of the node can reach it.
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind(f"\0{name}")

    def receive(self) -> Iterator[tuple[int, bytes]]:
        """Yield the sender's pid and the data of each waiting message from this user's processes.

        The pid is the one that this process sees.
        """
        with contextlib.suppress(BlockingIOError):
            while True:
                data, sender, *_ = self._socket.recvmsg(_REPORT_BYTES_MAX, socket.CMSG_SPACE(_SENDER.size))
                pid, uid, _ = _SENDER.unpack(sender[0][2])
                if uid == os.getuid():
                    yield pid, data

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()


def note_exit_status(status: int) -> None:
    """Have the last report carry the status, for a runner that is not this process's parent."""
    _exit_status[:] = [status]


def report_now() -> None:
    """Send what has changed, before an exit that skips `atexit`."""
    for send in _senders:
        send()


def keep_reporting(current: Callable[[], RankReport]) -> None:
    """Report from a thread, and at exit. Does nothing unless a runner watches this process.

    A later call replaces `current`.
    """
    _sources[:] = [current]
    if _senders or not (name := os.environ.get(RUNNER_SOCKET)):
        return
    lock = threading.Lock()
    pid = os.getpid()
    sent = RankReport()

    def send() -> None:
        nonlocal sent
        if os.getpid() != pid:  # a forked worker
            return
        with lock, contextlib.suppress(OSError):
            if (
                report := msgspec.structs.replace(_sources[0](), status=next(iter(_exit_status), None))
            ) != sent:
                with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as launcher:
                    launcher.sendto(msgspec.json.encode(report), f"\0{name}")
                sent = report

    def run() -> None:
        while True:
            send()
            time.sleep(_POLL_S)

    threading.Thread(target=run, name="gridagent-reports", daemon=True).start()
    atexit.register(send)
    _senders.append(send)
