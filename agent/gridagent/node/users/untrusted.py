"""Use the files and pids that a process supplies. `uid` is that of a guest, and None for anyone else."""

import contextlib
import errno
import itertools
import os
import re
import signal
import stat
from pathlib import Path
from typing import BinaryIO

#: Of one folder of a guest. The agent lists it on its event loop.
FILES_MAX = 1024


def open_file(path: Path, uid: int | None) -> BinaryIO:
    """Open a regular file, never through a link and without waiting. Raises `OSError`."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_NOCTTY | os.O_CLOEXEC)
    found = os.fstat(descriptor)
    if not stat.S_ISREG(found.st_mode) or uid not in (None, found.st_uid):
        os.close(descriptor)
        raise OSError(
            errno.EINVAL, "not a regular file" + (f" of uid {uid}" if uid is not None else ""), str(path)
        )
    return os.fdopen(descriptor, "rb")


def read_start(path: Path, uid: int | None, bytes_max: int) -> bytes:
    """Return the start of a file; nothing if `open_file` refuses it."""
    with contextlib.suppress(OSError), open_file(path, uid) as file:
        return file.read(bytes_max) or b""
    return b""


def files_in(folder: Path, uid: int | None, suffix: str = "") -> list[Path]:
    """List a folder; nothing if it cannot be read."""
    with contextlib.suppress(OSError), os.scandir(folder) as entries:
        names = [entry.name for entry in itertools.islice(entries, None if uid is None else FILES_MAX)]
        return [folder / name for name in sorted(names) if name.endswith(suffix)]
    return []


def runs_as(pid: int, uid: int | None) -> bool:
    """Return whether the user could signal the process. A connection may outlive the pid that opened it."""
    if uid is None:
        return True
    real = re.search(rb"^Uid:\s+([0-9]+)", read_start(Path(f"/proc/{pid}/status"), None, 4096), re.MULTILINE)
    return real is not None and int(real[1]) == uid


def send_signal(pid: int, uid: int | None, number: int) -> None:
    """Signal a process if it is this user's. Raises `OSError`."""
    if uid is None:
        os.kill(pid, number)
        return
    held = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)  # so that the pid cannot change hands
    try:
        if not runs_as(pid, uid):
            raise ProcessLookupError(errno.ESRCH, f"process {pid} does not belong to uid {uid}")
        signal.pidfd_send_signal(held, number)
    finally:
        os.close(held)
