"""Notice when a script that says nothing of its checkpoints writes one."""

import os
import re
from collections.abc import Callable, Iterable, Sequence

from gridagent.inject.files.script_checkpoints import (
    NOT_STATE,
    folders_named_by,
    is_checkpoint,
    scan,
)
from gridagent.job.ports import Clock

_FOLDERS_MAX = 16
#: Files that are written closer together than this belong to one checkpoint.
_TOGETHER_S = 5.0
#: A date, a time of day or a Unix time. A script may put one into the same file's name at each start.
_STAMP = re.compile(
    r"(?<![0-9])(20[0-9]{2}([-_.]?[0-9]{2}){2,5}|[0-9]{2}([-_:.][0-9]{2}){2}|1[0-9]{9})(?![0-9])"
)
_NAMES_MAX = 100_000


def lasting_name(path: str) -> str:
    """Return what stays of a file's name and that of its folder when the script runs again."""
    return _STAMP.sub("", "/".join(path.split("/")[-2:]))


class CheckpointWatch:
    """Finds a script's checkpoints by scanning folders for new files.

    Args:
        folder: Where the script saves, or "" if that is unknown. Any file there counts, apart from logs and
            the like.
        argv: The script's command. Without `folder`, the folders that it names and the working folder are
            scanned for files that are named like checkpoints.
        clock: Dates the checkpoints.
    """

    def __init__(self, folder: str, argv: Sequence[str], clock: Clock) -> None:
        self._clock = clock
        self._given = os.path.abspath(folder) if folder else ""
        self._folders = [self._given] if folder else folders_named_by(argv)
        self._names: set[int] = set()  #: hashes, of all checkpoint files that were ever seen
        self._newest_ns = self._scan()[0]
        self._own_bytes = 0
        self._looked_unix_s = self._clock.unix_s()
        #: When the newest checkpoint was written. The file server has its own clock, so the file's time is
        #: clamped to lie between two scans by this node's clock.
        self.written_unix_s = 0.0
        self.named_unix_s = 0.0  #: the same for the newest that has not merely rewritten earlier files
        self.every_s = 0.0

    def holds(self, path: str) -> bool:
        """Return whether this file, which a rank is writing, is part of a checkpoint."""
        if self._given:
            return path.startswith(f"{self._given}/") and not NOT_STATE.search(path)
        return is_checkpoint(path)

    def learn(self, paths: Iterable[str]) -> None:
        """Add the folders of these checkpoint files to those that are scanned.

        For a numbered folder its parent is added, since the next checkpoint may get a folder beside it.
        """
        for path in paths if not self._given else ():
            folder = os.path.dirname(path)
            folder = os.path.dirname(folder) if re.search("[0-9]", os.path.basename(folder)) else folder
            if folder not in self._folders:
                self._folders = [folder, *self._folders][: _FOLDERS_MAX + len(self._folders) // 2]

    def scan(self, written_bytes: Callable[[], int | None]) -> None:
        """Scan the folders, and update `written_unix_s` and `every_s`. This may block.

        Other jobs may save below the same folder, so a new file counts only if the rank wrote about as much.
        `written_bytes` returns how much the rank has written, or None if that is unknown.
        """
        before_bytes = written_bytes() or 0
        earliest_unix_s = self._looked_unix_s
        self._looked_unix_s = self._clock.unix_s()
        if len(self._names) > _NAMES_MAX:
            self._names.clear()
        names_before = len(self._names)
        newest_ns, size_bytes = self._scan()
        own_bytes = written_bytes()
        is_new = newest_ns > self._newest_ns
        self._newest_ns = max(newest_ns, self._newest_ns)
        if not is_new or before_bytes < self._own_bytes:  # the latter after a restart
            self._own_bytes = 0 if is_new else before_bytes
        if is_new and (self._given or own_bytes is None or own_bytes - self._own_bytes > size_bytes / 4):
            unix_s = min(max(newest_ns / 1e9, earliest_unix_s), self._clock.unix_s())
            if self.written_unix_s and unix_s - self.written_unix_s > _TOGETHER_S:
                self.every_s = unix_s - self.written_unix_s
            self.written_unix_s = unix_s
            if len(self._names) > names_before:
                self.named_unix_s = unix_s

    def _scan(self) -> tuple[int, int]:
        """Return the newest checkpoint file's time and size."""
        newest = (0, 0)
        for path, found in scan(self._folders, self.holds):
            self._names.add(hash(lasting_name(path)))
            newest = max(newest, (found.st_mtime_ns, found.st_size))
        return newest
