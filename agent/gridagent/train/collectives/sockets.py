"""The connections of gloo's groups, to break them from outside.

A peer that is frozen or cut off closes nothing, and nothing of gloo wakes a rank that waits for it before the
group's time-out (half an hour, unless the script says otherwise). The end of its own socket does.
"""

import os
import socket
import stat
import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

#: Inode -> descriptor.
Sockets = dict[int, int]

_of: weakref.WeakKeyDictionary[object, Sockets] = weakref.WeakKeyDictionary()
#: Our other connections by whose end somebody learns of this process's.
TELLTALES: weakref.WeakSet[socket.socket] = weakref.WeakSet()


@contextmanager
def noting(group: object) -> Iterator[None]:
    """Sockets opened within are the group's: gloo connects all pairs as it is made, and names none."""
    before = _open()
    yield
    _of[group] = {inode: descriptor for inode, descriptor in _open().items() if inode not in before}
    for descriptor in still_open(_of[group]).values():
        with suppress(OSError):
            os.set_inheritable(descriptor, False)


def of(groups: Iterable[object]) -> Sockets:
    """What is no noted group has none."""
    return {inode: its for group in groups if group in _of for inode, its in _of[group].items()}


def still_open(sockets: Sockets) -> Sockets:
    """gloo closes a socket once it has seen its end, and reads nothing from it afterwards."""
    found = {}
    for inode, descriptor in sockets.items():
        with suppress(OSError):
            if os.fstat(descriptor).st_ino == inode:
                found[inode] = descriptor
    return found


def sever(sockets: Sockets) -> None:
    """Ends the connections; their descriptors stay gloo's."""
    for inode, descriptor in still_open(sockets).items():
        with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as ours:
            if os.fstat(ours.fileno()).st_ino == inode:
                ours.shutdown(socket.SHUT_RDWR)


def workers_sleep() -> bool:
    """None of the threads that run gloo's collectives works on what has come."""
    for task in Path("/proc/self/task").glob("*/stat"):
        with suppress(OSError):
            name, _, rest = task.read_bytes().rpartition(b") ")
            if b"pt_gloo" in name and not rest.startswith(b"S"):
                return False
    return True


def _open() -> Sockets:
    """Connections like gloo's, and unlike other threads': inheritable, not blocking, yet with a time-out."""
    found = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed since, or not connected
            its = os.fstat(descriptor)
            if (
                stat.S_ISSOCK(its.st_mode)
                and os.get_inheritable(descriptor)
                and not os.get_blocking(descriptor)
            ):
                with socket.socket(fileno=os.dup(descriptor)) as ours:
                    if ours.getpeername() and any(ours.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16)):
                        found[its.st_ino] = descriptor
    return found


def _let_go() -> None:
    """A forked child, a loader's worker say, would keep them open beyond the rank's death."""
    with open(os.devnull, "rb") as nothing:
        for descriptor in (*still_open(of(list(_of))).values(), *(its.fileno() for its in TELLTALES)):
            if descriptor >= 0:
                os.dup2(nothing.fileno(), descriptor, inheritable=False)


os.register_at_fork(after_in_child=_let_go)
