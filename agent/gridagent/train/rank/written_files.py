"""Keep the files that the script writes in step with the rank's saved state.

A recovery does not repeat the steps before a save. So their rows must not die in the process's buffers.
It does repeat the later ones: see `appended_files.py` for their rows, and `inject/files/renames.py`.
Both need the folder of a launched job.
"""

import contextlib
import gc
import io
import os
import stat
import weakref
from collections.abc import Callable, Mapping
from itertools import compress
from pathlib import Path
from typing import Any

from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.injected import JOB_ID, SAVES_ARE_LOCAL, SAVES_FOLDER, Renames
from gridagent.train.rank.appended_files import AppendedFiles
from gridagent.train.rank.inventory import FILE_ENDS, StateEntry, received_tree, tree_entries

_BLOCKS_KEPT = 256
_BUFFERED = frozenset((io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom))
#: gridagent's own files come and go there.
_NOT_THE_SCRIPTS = ("/dev/", "/memfd:", "/proc/")


class WrittenFiles:
    """For the training thread. No method raises.

    Args:
        run: The number of the training run within the script.
        step_now: Returns how many steps the rank has finished.
    """

    def __init__(self, run: int = 0, rank: int = 0, step_now: Callable[[], int] = int) -> None:
        self._descriptors: set[tuple[str, str]] = set()
        self._files: list[weakref.ref[Any]] = []
        self._step_now = step_now
        self._guard = ErrorBoundary("care for the script's files")
        self._renames: Renames | None = None
        self._appended: AppendedFiles | None = None
        self._loaded: tuple[bytes, float] | None = None  #: the ends in a state that is not committed yet
        self._last_save = b""  #: until the block of its step has ended
        self._after_blocks: dict[int, bytes] = {}  #: by step
        self._forgotten_step = -1
        if (folder := os.environ.get(SAVES_FOLDER)) and "GRIDAGENT_TRIAL" not in os.environ:
            self._renames = Renames(os.path.join(folder, f"renames-{run}-{rank}"), step_now)
            # Otherwise ranks would not see each other's claims, and what is cut off would go with the node.
            if not os.environ.get(SAVES_ARE_LOCAL):
                self._appended = AppendedFiles(Path(folder), rank, os.environ.get(JOB_ID, ""))

    def begin(self) -> None:
        """Call when the run starts from its beginning, in a process that holds its rank."""
        with self._guard:
            if self._appended:
                self._appended.begin()
            if self._renames:
                self._renames.begin()

    def close(self) -> None:
        """Call when the run has ended."""
        with self._guard:
            if self._renames:
                self._renames.close()
            if self._appended:
                self._appended.close()

    # ------------------------------------------------------------------------------- at a save

    def look(self) -> None:
        """Find the files that have been opened since the last call. Only then is the heap searched."""
        before, self._descriptors = self._descriptors, _open_for_writing()
        if self._descriptors - before:
            numbers = {int(number) for number, _ in self._descriptors}
            objects = gc.get_objects()
            files = compress(objects, map(_BUFFERED.__contains__, map(type, objects)))
            self._files = [weakref.ref(file) for file in files if _is_plain_file(file, numbers)]

    def save(self) -> list[StateEntry]:
        """Flush the files. Return what a save adds to the state, so that they can go back with it."""
        for reference in self._files:
            if (file := reference()) is not None:
                with contextlib.suppress(OSError, ValueError, RuntimeError):  # the script meets it again
                    file.flush()
        self._last_save = b""
        if self._appended:
            with self._guard:
                self._last_save = self._appended.save()
        return tree_entries(FILE_ENDS, "other", self._last_save) if self._last_save else []

    def block_ended(self) -> None:
        """Keep what a script writes between `end_step` and the end of its `attempt` block.

        A rank whose step was aborted goes on after the block, and does not write that again.
        """
        if not (self._last_save and self._appended):
            return
        saved = self._last_save
        self._last_save = b""
        with self._guard:
            if (later := self._appended.save()) != saved:
                self._after_blocks[self._step_now()] = later
            if len(self._after_blocks) > _BLOCKS_KEPT:
                self._forgotten_step = min(self._after_blocks)
                del self._after_blocks[self._forgotten_step]

    def at_boundary(self) -> None:
        """Call after each step."""
        if self._renames:
            self._renames.at_boundary(self._step_now())

    # ------------------------------------------------------------------------------- in a recovery

    def loaded(self, entries: Mapping[str, StateEntry] | None, saved_unix_s: float = 0.0) -> None:
        """Note the save that the rank has loaded; None: its state is not from a save. It changes no file."""
        self._loaded = None
        if entries is not None:
            with self._guard:
                saved = received_tree(FILE_ENDS, dict(entries)) if FILE_ENDS in entries else b""
                self._loaded = saved, saved_unix_s

    def commit(self, *, is_after_block: bool) -> None:
        """Take the files back to the `loaded` save, now that the job goes on from there.

        Args:
            is_after_block: The script goes on after its `attempt` block, and not after `end_step`.
        """
        loaded = self._loaded
        self._loaded = None
        self._last_save = b""
        step = self._step_now()
        logs: set[str] = set()
        with self._guard:
            if self._appended:
                self._appended.begin()
                logs = self._appended.logs(loaded[0] if loaded else b"")
            if self._appended and loaded:
                saved, saved_unix_s = loaded
                if is_after_block:
                    saved = self._after_blocks.get(step, saved) if step > self._forgotten_step else b""
                else:
                    self._last_save = saved
                self._after_blocks = {at: ends for at, ends in self._after_blocks.items() if at <= step}
                self._appended.go_back(saved, saved_unix_s)
        with self._guard:
            if self._renames:
                self._renames.go_back(logs)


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
