"""A copy of a script's folder, so that no trial resumes from another's files or leaves any behind."""

import contextlib
import re
import shutil
from collections import deque
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from gridagent.wire.rehearsal import Program
from gridctl.model.fleet import join_names

#: Whatever exceeds these is linked: a folder may hold a data set.
ENTRIES_MAX, BYTES_MAX = 5000, 256 << 20


class FolderCopy:
    """Lies under `root`, among links to the original's surroundings, so that ../data is found."""

    def __init__(self, original: Path, root: Path) -> None:
        self._original, self._root, self._top = original, root, root / "copy"
        self.path = self._top / original.relative_to("/")

    def relocate(self, program: Program) -> Program:
        """Return the program as it runs in the copy, also if its arguments have the folder's full path."""
        inside = re.compile(rf"(?<![^=]){re.escape(str(self._original))}(?![^/])")
        words = [inside.sub(lambda _: str(self.path), word) for word in program.argv[1:]]
        return replace(program, argv=[program.argv[0], *words], cwd=str(self.path))

    def renew(self) -> list[str]:
        """Make the copy afresh, and return a note if something was too large for it."""
        shutil.rmtree(self._top, ignore_errors=True)
        self.path.mkdir(parents=True)
        for source, target in zip(self._original.parents, self.path.parents, strict=False):
            for entry in _entries(source, ENTRIES_MAX) or ():
                with contextlib.suppress(FileExistsError):
                    (target / entry.name).symlink_to(entry)
        if linked := self._fill():
            return [f"too large to copy, so the script's writes reach the original: {join_names(linked)}"]
        return []

    def _fill(self) -> list[str]:
        """Copy the upper levels and the small files first; return what did not fit."""
        linked, entries_left, bytes_left = [], ENTRIES_MAX, BYTES_MAX
        queue = deque(sorted(self._original.iterdir(), key=_size_bytes))
        while queue:
            source = queue.popleft()
            target = self.path / (name := source.relative_to(self._original))
            with contextlib.suppress(OSError):
                if self._is_shared(source):
                    pass
                elif source.is_file() and _size_bytes(source) <= bytes_left:
                    bytes_left -= _size_bytes(source)
                    shutil.copy2(source, target)
                elif source.is_dir() and (entries := _entries(source, entries_left)) is not None:
                    entries_left -= len(entries)
                    target.mkdir()
                    queue += sorted(entries, key=_size_bytes)
                else:
                    linked.append(str(name))
            if not target.exists():
                target.symlink_to(source)
        return linked

    def _is_shared(self, source: Path) -> bool:
        """Return whether it lies elsewhere, or is no part of the project: .git, an environment, a socket."""
        if source.is_symlink() or source == self._root:
            return True
        if source.is_dir():
            return source.name.startswith(".") or source.is_mount() or (source / "pyvenv.cfg").exists()
        return not source.is_file()


def _entries(folder: Path, limit: int) -> list[Path] | None:
    """Return what is in a folder; None if that is more than `limit`, or it cannot be read."""
    with contextlib.suppress(OSError):
        if len(found := list(islice(folder.iterdir(), limit + 1))) <= limit:
            return found
    return None


def _size_bytes(path: Path) -> int:
    with contextlib.suppress(OSError):
        return path.lstat().st_size
    return 0
