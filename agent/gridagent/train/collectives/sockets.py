"""Track the connections of gloo's groups, so that they can be broken from outside.

A frozen or partitioned peer closes nothing, and gloo does not wake a rank that waits for it before the
group's timeout (half an hour, unless the script sets another). Shutting down the rank's own socket does.
"""

import os
import select
import socket
import stat
import time
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Any

from gridagent.common.local.agent_link import LIVENESS_SOCKETS

#: Inode -> descriptor.
Sockets = dict[int, int]

#: How many sockets `EndWatch` looks at one by one before each wait.
_CHECKED_PER_WAIT = 32
_WAKE_UPS_MAX = 4096

_sockets_by_group: weakref.WeakKeyDictionary[object, Sockets] = weakref.WeakKeyDictionary()


@contextmanager
def tracking(group: object) -> Iterator[None]:
    """Attribute sockets opened within to `group`: gloo connects all pairs up front, and exposes none."""
    before = _open()
    yield
    _sockets_by_group[group] = {
        inode: descriptor for inode, descriptor in _open().items() if inode not in before
    }
    for descriptor in still_open(_sockets_by_group[group]).values():
        with suppress(OSError):
            os.set_inheritable(descriptor, False)


def real_group(inner: Any) -> Any:
    """Return the group that has the connections. In a job that has shrunk, it counts only the survivors."""
    return getattr(inner, "survivors_group", inner)


def of_group(group: object) -> Sockets:
    """Return one group's sockets, not a copy: there is one for each rank, and each step asks many times."""
    with suppress(KeyError, TypeError):  # TypeError: it cannot be a weak key, like None
        return _sockets_by_group[real_group(group)]
    return {}


def for_groups(groups: Iterable[object]) -> Sockets:
    """Return the groups' sockets. Anything not registered through `tracking` has none."""
    return {inode: descriptor for group in groups for inode, descriptor in of_group(group).items()}


def still_open(sockets: Sockets) -> Sockets:
    """Return the sockets that are still open. gloo closes one on seeing its end, and reads no more."""
    found = {}
    for inode, descriptor in sockets.items():
        with suppress(OSError):
            if os.fstat(descriptor).st_ino == inode:
                found[inode] = descriptor
    return found


class EndWatch:
    """Waits for the end of any of a group's connections, in one system call, and so without the GIL."""

    def __init__(self) -> None:
        self._woken, self._waking = socket.socketpair()
        self._waking.setblocking(False)
        self._follow({})

    def wake(self) -> None:
        """End the present or the next long wait. May be called from any thread."""
        with suppress(OSError):  # there are many wake-ups to be read already
            self._waking.send(b"!")

    def close(self) -> None:
        self._woken.close()
        self._waking.close()

    def _follow(self, sockets: Sockets) -> None:
        self._sockets = sockets
        self._turns = cycle(sockets.items())
        self._has_ended = False
        self._poll = select.poll()
        self._poll.register(self._woken, select.POLLIN)
        for descriptor in sockets.values():
            self._poll.register(descriptor, select.POLLRDHUP)

    def wait(self, sockets: Sockets, timeout_s: float, calm_s: float) -> bool:
        """Return whether one has ended. The call that finds this out returns at once.

        While there are connections and all are open, it waits for `calm_s`, or until `wake`.
        """
        if sockets is not self._sockets:
            self._follow(sockets)
        if self._has_ended or not sockets:
            time.sleep(timeout_s)
            return self._has_ended
        # Between two calls gloo may have closed one, whose descriptor is another file's by now.
        few = dict(islice(self._turns, min(len(sockets), _CHECKED_PER_WAIT)))
        if still_open(few) != few:
            self._has_ended = True
            return True
        for descriptor, _ in self._poll.poll(calm_s * 1000):
            if descriptor == self._woken.fileno():
                self._woken.recv(_WAKE_UPS_MAX)
            else:
                self._has_ended = True
        return self._has_ended


def sever(sockets: Sockets) -> None:
    """Shut the connections down. gloo still owns their descriptors."""
    for inode, descriptor in still_open(sockets).items():
        with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as duplicate:
            if os.fstat(duplicate.fileno()).st_ino == inode:
                duplicate.shutdown(socket.SHUT_RDWR)


def workers_idle() -> bool:
    """Return whether all threads that run gloo's collectives are asleep, and so process no received data."""
    for task in Path("/proc/self/task").glob("*/stat"):
        with suppress(OSError):
            name, _, rest = task.read_bytes().rpartition(b") ")
            if b"pt_gloo" in name and not rest.startswith(b"S"):
                return False
    return True


def _open() -> Sockets:
    """Return the connections that look like gloo's: inheritable, non-blocking, yet with a timeout."""
    found = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed since, or not connected
            info = os.fstat(descriptor)
            if (
                stat.S_ISSOCK(info.st_mode)
                and os.get_inheritable(descriptor)
                and not os.get_blocking(descriptor)
            ):
                with socket.socket(fileno=os.dup(descriptor)) as duplicate:
                    if duplicate.getpeername() and any(
                        duplicate.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16)
                    ):
                        found[info.st_ino] = descriptor
    return found


def _drop_in_child() -> None:
    """Drop the sockets in a forked child, such as a loader's worker: it would keep a dead rank's open."""
    with open(os.devnull, "rb") as devnull:
        for descriptor in (
            *still_open(for_groups(list(_sockets_by_group))).values(),
            *(sock.fileno() for sock in LIVENESS_SOCKETS),
        ):
            if descriptor >= 0:
                os.dup2(devnull.fileno(), descriptor, inheritable=False)


os.register_at_fork(after_in_child=_drop_in_child)
