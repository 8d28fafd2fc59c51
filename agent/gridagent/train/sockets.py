"""The connections of gloo's groups, to break them from outside.

A peer that is frozen or cut off closes nothing, and nothing of gloo wakes a rank that waits for it before the
group's time-out (half an hour, unless the script says otherwise). The end of its own socket does.
"""

import os
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress

_inodes: set[int] = set()


@contextmanager
def noting() -> Iterator[None]:
    """Sockets that are opened within are a group's: gloo connects all pairs as it is made, and names none."""
    before = _open()
    _inodes.intersection_update(before)
    yield
    _inodes.update(_open().keys() - before)


def sever() -> None:
    """Ends those that are TCP connections; their descriptors stay gloo's."""
    for inode, descriptor in _open().items():
        if inode in _inodes:
            with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as ours:
                same = os.fstat(ours.fileno()).st_ino == inode
                if same and ours.family != socket.AF_UNIX and ours.getpeername():
                    ours.shutdown(socket.SHUT_RDWR)


def _open() -> dict[int, int]:
    """Inode -> descriptor."""
    found = {}
    for descriptor in map(int, os.listdir("/dev/fd")):
        with suppress(OSError):  # closed since
            if stat.S_ISSOCK((its := os.fstat(descriptor)).st_mode):
                found[its.st_ino] = descriptor
    return found
