"""Small files in a folder that several machines mount. All functions raise `OSError`.

They rely only on what NFS 3 and Lustre promise under any usual mount options:

* of several exclusive creations of one name, exactly one succeeds;
* what was written before a close is seen by whoever opens the file afterwards;
* opening a folder refreshes what is cached of it. Until then a new name may seem to be missing.

They use no lock: Lustre may have none, and NFS 3 keeps the locks of a dead machine.
"""

import errno
import os
from pathlib import Path
from typing import Protocol, TypeVar

import msgspec

T = TypeVar("T")

_GONE = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE)
#: A file that is written again keeps its size, so that a full disk does not stop a heartbeat.
_BLOCK_BYTES = 1024


class Folder(Protocol):
    """A machine's access to a job's folder, which may stall or fill up. This module is the real one."""

    def names(self, folder: Path) -> list[str]: ...

    def newest(self, folder: Path) -> int: ...

    def read(self, path: Path, kind: type[T]) -> T | None: ...

    def now_unix_s(self, folder: Path) -> float: ...

    def age_s(self, path: Path, folder: Path) -> float: ...

    def claim(self, path: Path, record: object) -> bool: ...

    def overwrite(self, path: Path, record: object) -> None: ...

    def check_room(self, path: Path, size_bytes: int) -> None: ...


def names(folder: Path) -> list[str]:
    """Return what the folder holds now; nothing if it does not exist."""
    for is_retry in (False, True):
        try:
            return os.listdir(folder)
        except OSError as error:
            if error.errno not in _GONE:
                raise
        if is_retry or folder.name not in names(folder.parent):
            break
    return []


def newest(folder: Path) -> int:
    """Return the highest number that is a name in the folder; 0 if there is none.

    Some clients cache listings, such as sshfs. So the next number is also looked up by its name.
    """
    number = max((int(name) for name in names(folder) if name.isascii() and name.isdecimal()), default=0)
    while os.path.lexists(f"{folder}/{number + 1}"):
        number += 1
    return number


def read(path: Path, kind: type[T]) -> T | None:
    """Return a record; None if it is missing, or is being written at this moment."""
    for is_retry in (False, True):
        try:
            return msgspec.json.decode(path.read_bytes(), type=kind)
        except (msgspec.MsgspecError, ValueError):
            break
        except OSError as error:
            if error.errno not in _GONE:
                raise
        if is_retry or path.name not in names(path.parent):
            break
    return None


def now_unix_s(folder: Path) -> float:
    """Return the time by the file system's clock, which this machine's may be far from."""
    os.utime(folder)
    return folder.stat().st_mtime


def age_s(path: Path, folder: Path) -> float:
    """Return how long ago a file was written. `folder` is touched, to read the file system's clock."""
    return now_unix_s(folder) - path.stat().st_mtime


def claim(path: Path, record: object) -> bool:
    """Create a file with this record, and return True; or False if somebody else has created it."""
    try:
        _write(path, record, os.O_EXCL)
    except FileExistsError:
        return False
    return True


def overwrite(path: Path, record: object) -> None:
    """Write a file that has one writer. In place, since a rename would make a reader's handle stale."""
    _write(path, record, 0)


def check_room(path: Path, size_bytes: int) -> None:
    """Write a file of this size, and remove it. A quota does not show in the free space."""
    try:
        path.write_bytes(os.urandom(size_bytes))  # zeros may take no space
    finally:
        path.unlink(missing_ok=True)


def _write(path: Path, record: object, flags: int) -> None:
    content = msgspec.json.encode(record)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | flags, 0o600)
    with open(descriptor, "wb") as file:
        blocks = len(content) // _BLOCK_BYTES + 1
        file.write(content.ljust(max(blocks * _BLOCK_BYTES, os.fstat(descriptor).st_size)))
