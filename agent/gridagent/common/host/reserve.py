"""Disk space that the agent's home keeps back, so that a recovery can write its records on a full disk.

The reserve is a folder of small preallocated files. A write that finds no space deletes one, which frees
blocks and an inode, and tries again. Whatever filled the disk can therefore take only one piece at a time.
Any process of the node's owner may draw on it; only the agent fills it.
"""

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from gridagent.errors import GridagentError

T = TypeVar("T")

PIECE_BYTES = 128 << 10
PIECES_MAX = 128
#: A disk with less free space counts as full, and the reserve takes none of it.
FULL_BYTES = 4 * PIECE_BYTES
FULL_INODES = 8
#: The reserve takes at most this share of a small disk.
_SHARE = 1 / 8
#: Pieces that one write may use: more would not help if the space goes elsewhere, as under a quota.
_DRAWS_MAX = 4


def with_reserve(home: Path, write: Callable[[], T]) -> T:
    """Call `write`, and again with a piece of the reserve if the disk is full. Raises what `write` raises.

    A `write` that fails must leave nothing behind.
    """
    for _ in range(_DRAWS_MAX):
        try:
            return write()
        except (OSError, GridagentError) as error:
            cause = error if isinstance(error, OSError) else error.__cause__
            full = isinstance(cause, OSError) and cause.errno in (errno.ENOSPC, errno.EDQUOT)
            if not full or not _draw(home):
                raise
    return write()


def fill(home: Path) -> int:
    """Add the missing pieces as far as there is room, and return the reserve's bytes. Never raises."""
    folder, present = home / "reserve", set(_pieces(home))
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, exist_ok=True)
        space = os.statvfs(folder)
        wanted = min(PIECES_MAX, int(space.f_blocks * space.f_frsize * _SHARE) // PIECE_BYTES)
        for piece in set(map(str, range(wanted))) - present:
            if is_full(os.statvfs(folder), after_bytes=PIECE_BYTES):
                break
            _allocate(folder / piece)
            present.add(piece)
    return len(present) * PIECE_BYTES


def is_full(space: os.statvfs_result, after_bytes: int = 0) -> bool:
    """Return whether a file system has next to no room, or would have none `after_bytes` more."""
    no_blocks = space.f_blocks > 0 and space.f_bavail * space.f_frsize - after_bytes < FULL_BYTES
    return no_blocks or (space.f_files > 0 and space.f_favail < FULL_INODES)


def _allocate(piece: Path) -> None:
    descriptor = os.open(piece, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, PIECE_BYTES)
    except OSError:
        piece.unlink()
        raise
    finally:
        os.close(descriptor)


def _draw(home: Path) -> bool:
    """Delete one piece; return False if none is left."""
    for piece in _pieces(home):
        with contextlib.suppress(OSError):  # another process drew it first
            (home / "reserve" / piece).unlink()
            return True
    return False


def _pieces(home: Path) -> list[str]:
    try:
        return os.listdir(home / "reserve")
    except OSError:
        return []
