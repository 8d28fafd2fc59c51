"""Note where a file ends, and later cut it back to there without losing a byte. Functions raise `OSError`."""

import os
import stat
import zlib
from pathlib import Path
from typing import NamedTuple

_SAMPLE_BYTES = 1024
#: Copying more would hold up a recovery.
_CUT_BYTES_MAX = 64 << 20
#: Opening a pipe would wait for its other end.
_FLAGS = os.O_NONBLOCK | os.O_NOFOLLOW


class FileEnd(NamedTuple):
    """A file's length, and what shows later that it has only grown since."""

    inode: int
    length_bytes: int
    sampled_bytes: int  #: the checksum is of the bytes just before this offset
    checksum: int


def end_of(path: str) -> FileEnd:
    """Return the present end of a regular file."""
    descriptor = os.open(path, os.O_RDONLY | _FLAGS)
    try:
        found = os.fstat(descriptor)
        return FileEnd(found.st_ino, found.st_size, found.st_size, _checksum(descriptor, found.st_size))
    finally:
        os.close(descriptor)


def has_grown(path: str, end: FileEnd) -> bool:
    """Return whether the file is longer now, and was neither replaced nor rewritten."""
    descriptor = os.open(path, os.O_RDONLY | _FLAGS)
    try:
        return _has_grown(descriptor, end)
    finally:
        os.close(descriptor)


def cut_back(path: str, end: FileEnd, aside: Path) -> bool:
    """Move the bytes after `end` to the end of the file `aside`. Return whether there were any to move."""
    descriptor = os.open(path, os.O_RDWR | _FLAGS)
    try:
        found = os.fstat(descriptor)
        rest_bytes = found.st_size - end.length_bytes
        if rest_bytes > _CUT_BYTES_MAX or found.st_nlink != 1 or not _has_grown(descriptor, end):
            return False
        rest = os.pread(descriptor, rest_bytes, end.length_bytes)
        _keep(rest, aside, stat.S_IMODE(found.st_mode))
        if os.fstat(descriptor).st_size != end.length_bytes + len(rest):
            return False  # somebody is writing
        os.ftruncate(descriptor, end.length_bytes)
        return True
    finally:
        os.close(descriptor)


def _has_grown(descriptor: int, end: FileEnd) -> bool:
    found = os.fstat(descriptor)
    is_longer = found.st_ino == end.inode and found.st_size > end.length_bytes
    return is_longer and _checksum(descriptor, end.sampled_bytes) == end.checksum


def _checksum(descriptor: int, end_bytes: int) -> int:
    count = min(_SAMPLE_BYTES, end_bytes)
    return zlib.crc32(os.pread(descriptor, count, end_bytes - count))


def _keep(rest: bytes, aside: Path, mode: int) -> None:
    aside.parent.mkdir(exist_ok=True)
    with open(os.open(aside, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode), "ab") as file:
        file.write(rest)
        file.flush()
        os.fsync(file.fileno())
    for folder in (aside.parent, aside.parent.parent):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
