"""Flush the files that the script writes, whenever the rank's state is saved.

A recovery does not repeat the steps before that save. So their rows must not die in the process's buffers.
"""

import contextlib
import gc
import io
import os
import stat
import weakref
from itertools import compress
from typing import Any

_BUFFERED = frozenset((io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom))
#: gridagent's own files come and go there.
_NOT_THE_SCRIPTS = ("/dev/", "/memfd:", "/proc/")


class WrittenFiles:
    """For the training thread."""

    def __init__(self) -> None:
        self._descriptors: set[tuple[str, str]] = set()
        self._files: list[weakref.ref[Any]] = []

    def look(self) -> None:
        """Find the files that have been opened since the last call. Only then is the heap searched."""
        before, self._descriptors = self._descriptors, _open_for_writing()
        if self._descriptors - before:
            numbers = {int(number) for number, _ in self._descriptors}
            objects = gc.get_objects()
            files = compress(objects, map(_BUFFERED.__contains__, map(type, objects)))
            self._files = [weakref.ref(file) for file in files if _is_plain_file(file, numbers)]

    def flush(self) -> None:
        for reference in self._files:
            if (file := reference()) is not None:
                with contextlib.suppress(OSError, ValueError, RuntimeError):  # the script meets it again
                    file.flush()


def _open_for_writing() -> set[tuple[str, str]]:
    """Return the number and the path of each file that is open for writing. It asks no file system."""
    found = set()
    for link in os.scandir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            path = os.readlink(link.path)
            is_candidate = path.startswith("/") and not path.startswith(_NOT_THE_SCRIPTS)
            if is_candidate and link.stat(follow_symlinks=False).st_mode & stat.S_IWUSR:
                found.add((link.name, path))
    return found


def _is_plain_file(file: Any, numbers: set[int]) -> bool:
    """A flush would change the bytes of a compressed file, and might wait for the reader of a pipe."""
    with contextlib.suppress(OSError, ValueError):
        buffer = file.buffer if type(file) is io.TextIOWrapper else file
        if type(buffer) in _BUFFERED and type(buffer.raw) is io.FileIO and buffer.fileno() in numbers:
            return stat.S_ISREG(os.fstat(buffer.fileno()).st_mode)
    return False
