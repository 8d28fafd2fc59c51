"""Take the files to which a rank's script appends back with its state, so that no row is written twice.

Each save notes where those files end. Once the job has gone back to a save for good, they are cut back to
there, and the job's folder keeps the rest. In any doubt a file stays as it is, and gets its rows twice.

A file of `logging`, or one that stands in for stdout, is never cut: it tells of the fault.
"""

import contextlib
import gc
import io
import logging
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.notice import print_notice
from gridagent.train.injected import OPENED_FILES, Opened
from gridagent.train.rank import file_ends
from gridagent.train.rank.file_ends import FileEnd
from gridagent.train.rank.other_writers import OtherWriters, key_of

_FILES_MAX, _CLAIMS_MAX = 32, 1024
#: What was appended much later than the save may be a person's, or another job's.
_LOST_S_MAX = 3600.0
#: Where reading a file's end takes longer than this, as on NFS, it gets at most that share of the time.
_SLOW_S, _SLOW_SHARE = 0.001, 0.001
#: An object that stands in for stdout holds its file within so many references.
_TEE_DEPTH = 3


class _Saved(msgspec.Struct, frozen=True, array_like=True):
    owner: str
    ends: dict[bytes, FileEnd]  #: by real path


@dataclass(slots=True)
class _Handle:
    """A text file that the script keeps open."""

    opened: Opened
    position_bytes: int  #: at the last look
    path: str = ""  #: the real one, once it has been written


class AppendedFiles:
    """Those of one rank. For the training thread. No method raises `OSError`.

    Args:
        folder: The job's folder for saves, which all its ranks share. What is cut off goes beside it.
        owner: Tells this job from any other that may load its state.
    """

    def __init__(self, folder: Path, rank: int, owner: str) -> None:
        self._others = OtherWriters(folder / "appended", rank)
        self._aside = folder.parent / "cut-rows"
        self._owner = f"{owner} {folder} {rank}"
        self._handles: list[_Handle] = []
        self._foreign: list[Opened] = []  #: those of `logging` and of libraries
        self._ends: dict[str, FileEnd] = {}  #: by real path, the last written last
        self._claims: dict[str, bool] = {}  #: by real path: whether it may hold only this rank's rows
        self._real_paths: dict[str, str] = {}
        self._next_sample_s = 0.0
        self._has_begun = False
        OPENED_FILES.watch()
        self._others.introduce()

    def begin(self) -> None:
        """Follow the files from now on. What a start-up has written and closed is no row of a step."""
        if self._has_begun:
            return
        self._has_begun = True
        for opened in OPENED_FILES.take():
            if not opened.is_for_rows or opened.handle() is not None:
                self._adopt(opened, {})
        self._note_positions()

    def close(self) -> None:
        """Leave the files that are still open to the next training run."""
        OPENED_FILES.put_back([*self._foreign, *(handle.opened for handle in self._handles)])
        self._handles = []
        self._foreign = []

    def save(self) -> bytes:
        """Flush the files, and return where they end; nothing if there are none."""
        if not self._has_begun:
            return b""
        written = self._written()
        for path, end in list(self._ends.items()):
            if path not in written:
                self._check_unchanged(path, end)
        for path, position_bytes in written.items():
            self._measure(path, position_bytes)
        if not self._ends:
            return b""
        ends = {os.fsencode(path): end for path, end in self._ends.items()}
        return msgspec.msgpack.encode(_Saved(self._owner, ends))

    def go_back(self, saved: bytes, saved_unix_s: float) -> None:
        """Cut the files back to where they ended at a `save`."""
        self.begin()
        for path in self._written():
            self._claim(path)
        self._ends = {}
        ends = self._decode(saved)
        grown = {
            path: self._files_at(path)
            for path, end in ends.items()
            if _has_lost_rows(path, end, saved_unix_s)
        }
        alone = self._others.alone_in(
            {path: [one.fileno() for one in files] for path, files in grown.items()}
        )
        for path, end in ends.items():
            with contextlib.suppress(OSError):
                if path in alone and not any(map(_is_output, grown[path])):
                    self._cut(path, end, grown[path])
                if os.stat(path).st_size == end.length_bytes:
                    self._ends[path] = end
        self._note_positions()

    def logs(self, saved: bytes) -> set[str]:
        """Return the real paths of the files that were being appended to at a `save`, or are open for it."""
        opened = [*self._foreign, *(handle.opened for handle in self._handles)]
        return {*self._decode(saved), *(self._real_path(one.path) for one in opened if one.handle())}

    def _decode(self, saved: bytes) -> dict[str, FileEnd]:
        try:
            found = msgspec.msgpack.decode(saved, type=_Saved)
        except msgspec.DecodeError:
            return {}
        return {os.fsdecode(path): end for path, end in found.ends.items() if found.owner == self._owner}

    # ------------------------------------------------------------------------------- at a save

    def _written(self) -> dict[str, int | None]:
        """Return the files that the script has written since the last call, and where, if that is known."""
        written: dict[str, int | None] = {}
        for opened in OPENED_FILES.take():
            self._adopt(opened, written)
        for handle in list(self._handles):
            try:
                self._follow(handle, written)
            except (OSError, ValueError, RuntimeError):  # the script meets it again
                self._handles.remove(handle)
                self._disown(handle.path or self._real_path(handle.opened.path))
        return written

    def _adopt(self, opened: Opened, written: dict[str, int | None]) -> None:
        file = opened.handle()
        if opened.is_for_rows and type(file) is io.TextIOWrapper:
            self._handles.append(_Handle(opened, 0))
        elif not opened.is_for_rows or file is not None:  # a compressor may be writing to a binary file
            self._disown(self._real_path(opened.path))
            self._foreign = [one for one in (*self._foreign, opened) if one.handle() is not None]
        elif opened.appends or self._real_paths.get(opened.path) in self._ends:
            written[self._real_path(opened.path)] = None

    def _follow(self, handle: _Handle, written: dict[str, int | None]) -> None:
        if (file := handle.opened.handle()) is None:
            self._handles.remove(handle)
            written[handle.path or self._real_path(handle.opened.path)] = None
            return
        # This asks no file server. It comes before the flush, since it fails on a pipe, where that may wait.
        os.lseek(file.fileno(), 0, os.SEEK_CUR)
        file.flush()
        position_bytes = os.lseek(file.fileno(), 0, os.SEEK_CUR)
        if position_bytes == handle.position_bytes:
            return
        if not handle.path:
            if not os.path.isfile(path := _path_behind(file)):  # as while the file guard diverts it
                return
            handle.path = path
            if _is_output(file):
                self._disown(path)
        handle.position_bytes = position_bytes
        written[handle.path] = None if handle.path in written else position_bytes

    def _measure(self, path: str, position_bytes: int | None) -> None:
        before = self._ends.pop(path, None)
        if not self._claim(path):
            return
        began_s = time.monotonic()
        if before and (position_bytes or 0) > before.length_bytes and began_s < self._next_sample_s:
            self._ends[path] = before._replace(length_bytes=position_bytes or 0)
            return
        try:
            end = file_ends.end_of(path)
        except OSError:
            return
        if (cost_s := time.monotonic() - began_s) > _SLOW_S:
            self._next_sample_s = began_s + cost_s / _SLOW_SHARE
        if position_bytes not in (None, end.length_bytes):  # it is written in place, or by another
            self._disown(path)
        elif end.length_bytes:
            self._ends[path] = end
        if len(self._ends) > _FILES_MAX:
            del self._ends[next(iter(self._ends))]

    def _check_unchanged(self, path: str, end: FileEnd) -> None:
        with contextlib.suppress(OSError):
            found = os.stat(path)
            if (found.st_ino, found.st_size) == (end.inode, end.length_bytes):
                return
            if file_ends.has_grown(path, end):
                self._disown(path)
        self._ends.pop(path, None)

    def _claim(self, path: str) -> bool:
        if path not in self._claims and len(self._claims) < _CLAIMS_MAX and os.path.isfile(path):
            self._claims[path] = self._others.claim(path, for_rank=True)
        return self._claims.get(path, False)

    def _disown(self, path: str) -> None:
        """Keep every rank from cutting this file, for as long as the job lasts."""
        self._ends.pop(path, None)
        if self._claims.get(path, len(self._claims) < _CLAIMS_MAX):
            self._claims[path] = False
            self._others.claim(path, for_rank=False)

    def _real_path(self, path: str) -> str:
        if path not in self._real_paths:
            if len(self._real_paths) >= _CLAIMS_MAX:
                self._real_paths.clear()
            self._real_paths[path] = os.path.realpath(path)
        return self._real_paths[path]

    # ------------------------------------------------------------------------------- in a recovery

    def _cut(self, path: str, end: FileEnd, files: list[Any]) -> None:
        aside = self._aside / f"{Path(path).name[:100]}.{key_of(path)[:8]}.cut"
        is_first = not aside.exists()
        if not file_ends.cut_back(path, end, aside):
            return
        for file in files:
            file.seek(0, os.SEEK_END)
        if is_first:
            print_notice(f"the rows of lost steps are cut from {path}; {aside} keeps them")

    def _note_positions(self) -> None:
        """A diverted file begins at position 0, once the file guard has ended."""
        for handle in self._handles:
            with contextlib.suppress(OSError, ValueError):
                if (file := handle.opened.handle()) is not None:
                    is_real = os.path.isfile(_path_behind(file))
                    handle.position_bytes = os.lseek(file.fileno(), 0, os.SEEK_CUR) if is_real else 0

    def _files_at(self, path: str) -> list[Any]:
        files = (handle.opened.handle() for handle in self._handles)
        return [file for file in files if file is not None and _path_behind(file) == path]


def _has_lost_rows(path: str, end: FileEnd, saved_unix_s: float) -> bool:
    try:
        return file_ends.has_grown(path, end) and os.stat(path).st_mtime < saved_unix_s + _LOST_S_MAX
    except OSError:
        return False


def _path_behind(file: Any) -> str:
    """The file guard may have pointed a file object at another file than the one that it names."""
    return os.readlink(f"/proc/self/fd/{file.fileno()}")


def _is_output(file: Any) -> bool:
    """Return whether stdout, stderr or a handler of `logging` writes to this file object."""
    handlers = [reference() for reference in getattr(logging, "_handlerList", ())]
    found: list[Any] = [sys.stdout, sys.stderr, *(getattr(handler, "stream", None) for handler in handlers)]
    for _ in range(_TEE_DEPTH):
        if any(one is file for one in found):
            return True
        found = [one for one in gc.get_referents(*found) if not isinstance(one, type | type(sys))]
    return any(one is file for one in found)
