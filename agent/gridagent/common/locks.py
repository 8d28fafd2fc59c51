"""Exclusive locks on files, also on a network file system. The kernel releases them however a process ends.

They do not use filelock, whose releases differ in what matters here: some delete the file, so that two
processes can hold it, some erase the holder's pid, and some take a missing lock daemon for another holder.
"""

import contextlib
import errno
import fcntl
import os
from collections.abc import Iterator
from pathlib import Path

#: Lustre without the mount option `flock`, and NFS without a lock daemon, answer with these.
_UNSUPPORTED = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP)


def lock_descriptor(descriptor: int, *, wait: bool = False, if_supported: bool = False) -> None:
    """Lock an open file, until the last copy of the descriptor is closed.

    Args:
        descriptor: NFS requires that it is open for writing.
        wait: Whether to wait for another holder.
        if_supported: Whether to go on without the lock where the file system has none.

    Raises:
        BlockingIOError: Somebody else holds the lock.
        OSError: The file system refuses it.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if not (if_supported and error.errno in _UNSUPPORTED):
            raise


def open_lock(path: Path, *, wait: bool = False, if_supported: bool = False) -> int:
    """Open or create a lock file, and return its descriptor once `lock_descriptor` has locked it."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        lock_descriptor(descriptor, wait=wait, if_supported=if_supported)
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


@contextlib.contextmanager
def hold_lock(path: Path, *, wait: bool = False, if_supported: bool = False) -> Iterator[int]:
    """Hold an `open_lock` during the block. A child that inherits the descriptor holds it beyond that."""
    descriptor = open_lock(path, wait=wait, if_supported=if_supported)
    try:
        yield descriptor
    finally:
        os.close(descriptor)
