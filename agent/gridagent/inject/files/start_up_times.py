"""Tell the files that only a start-up has written from those that training has.

The next start-up writes the former again, and its ranks may pass news through them: a port, or a mark that
says "ready". So they are not guarded. Times are those of the file system. Functions raise `OSError`.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time

from gridagent.inject.constants import START_FOLDER

_FILE = "start-ups"
#: A file system counts time in ticks.
_TICK_S = 0.02


def is_later_start() -> bool:
    """Return whether processes of this job have run before this one."""
    is_continued = os.path.basename(os.environ.get(START_FOLDER, "")) not in ("", "1")
    return is_continued or os.environ.get("GRIDAGENT_ATTEMPT", "0") != "0"


def now_ns(folder: str) -> int:
    """Return the time by the clock of the folder's file system."""
    os.utime(folder)
    return os.stat(folder).st_mtime_ns


def note_start_up(folder: str, began_ns: int) -> None:
    """Record a start-up that ends now, and wait until a new file would be later than that."""
    ended_ns = now_ns(folder)
    time.sleep(_TICK_S)
    with open(os.path.join(folder, _FILE), "a", encoding="utf-8") as file:
        file.write(f"{began_ns} {ended_ns}\n")


class StartUpTimes:
    """The start-ups that a job has had."""

    def __init__(self, folder: str) -> None:
        self._spans_ns: list[tuple[int, int]] = []
        self._device = -1
        with contextlib.suppress(OSError, ValueError), open(os.path.join(folder, _FILE), "rb") as file:
            self._device = os.fstat(file.fileno()).st_dev
            self._spans_ns = [(int(began), int(ended)) for began, ended in map(bytes.split, file)]

    def has_written(self, path: str) -> bool:
        """Return whether this is a file that was last written in one of them. Never raises."""
        try:
            found = os.lstat(path)
        except OSError:
            return False
        if (
            not stat.S_ISREG(found.st_mode) or found.st_dev != self._device
        ):  # another server has its own clock
            return False
        return any(began_ns <= found.st_mtime_ns <= ended_ns for began_ns, ended_ns in self._spans_ns)
