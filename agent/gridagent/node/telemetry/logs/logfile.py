"""Source `log:FILE`: follow a log file by inode, and report rotation and truncation.

A renamed file is read to its end and for a while longer, because its writer may switch late. A truncated file
(`copytruncate`) is shorter than the read offset or has other bytes before it. The position is saved by inode,
so rotations while no agent ran lose nothing that still exists; files that were compressed meanwhile are
reported as lost.
"""

import errno
import os
import re
import stat
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import msgspec

from gridagent.node.telemetry import WORKING, Condition, Reading
from gridagent.node.telemetry.host.sysfs import Tree, note
from gridagent.node.telemetry.logs.cursor import LINE_BYTES_MAX, LogProbe

READ_BYTES = 256 << 10
#: How long a renamed file is still followed.
GRACE_S = 5.0
#: The most renamed files that are followed at once.
OLD_MAX = 32
_MARK_BYTES = 32
#: The most directory entries that are searched for a rotated file.
_NEIGHBOURS_MAX = 4096
#: The suffix that rotation appends: a number or a date, and an extension if compressed.
_ROTATED = re.compile(r"[._-][0-9][0-9._-]*?(?P<packed>\.(gz|xz|zst|bz2))?")


class Position(msgspec.Struct, frozen=True):
    """How far a file was reported. `mark`: the preceding bytes in hex, to detect replaced content."""

    device: int
    inode: int
    offset: Annotated[int, msgspec.Meta(ge=0)]
    mark: Annotated[str, msgspec.Meta(pattern="^([0-9a-f]{2}){0,64}$")]
    torn: bool = False  #: the offset is inside a line that was already reported or skipped
    old: "Position | None" = None  #: the rotated file, which may still receive lines


class _OpenFile:
    """An open file and its read position."""

    def __init__(self, descriptor: int, offset: int) -> None:
        self.descriptor, self.offset = descriptor, offset
        self.drained = self.torn = False
        info = os.fstat(descriptor)
        self.key = (info.st_dev, info.st_ino)
        self.mark = self.tail_bytes()

    def tail_bytes(self) -> bytes:
        """Return the last bytes before the offset."""
        length = min(self.offset, _MARK_BYTES)
        return os.pread(self.descriptor, length, self.offset - length)

    def is_truncated(self) -> bool:
        """Return whether the file was truncated since the last read."""
        return os.fstat(self.descriptor).st_size < self.offset or self.tail_bytes() != self.mark

    def rewind(self) -> None:
        """Start over at the beginning, because the content was replaced."""
        self.offset, self.mark, self.torn = 0, b"", False

    def skip(self) -> None:
        """Skip to the end, and also skip the rest of an unfinished last line."""
        self.offset = os.fstat(self.descriptor).st_size
        self.mark = self.tail_bytes()
        self.torn = self.mark[-1:] not in (b"", b"\n")

    def lines(self, *, last: bool = False) -> list[bytes]:
        """Return the next whole lines, up to `READ_BYTES`. With `last`, include an unterminated one.

        Only the start of a longer line is returned: its rest must not be mistaken for a new line.
        """
        chunk = os.pread(self.descriptor, READ_BYTES, self.offset)
        self.drained = len(chunk) < READ_BYTES
        endless = b"\n" not in chunk and not self.drained
        end = len(chunk) if last or endless else chunk.rfind(b"\n") + 1
        if not end:
            return []
        self.offset += end
        self.mark = (self.mark + chunk[:end])[-_MARK_BYTES:]
        found = chunk[:end].split(b"\n")
        if self.torn:
            del found[0]
        self.torn = chunk[end - 1 : end] != b"\n"
        return found

    def position(self) -> Position:
        return Position(*self.key, self.offset, self.mark.hex(), self.torn)

    def close(self) -> None:
        os.close(self.descriptor)


class LogFile(LogProbe):
    """Yields `log` records under the given source name. Without a cursor it starts at the file's end."""

    INTERVAL_S = 0.5

    def __init__(
        self, tree: Tree, path: str, name: str, cursor: Path, clock: Callable[[], float] = time.monotonic
    ) -> None:
        super().__init__(tree, cursor, clock)
        self._path, self._name = path, name
        self._file: _OpenFile | None = None
        self._rotated: list[_OpenFile] = []  #: rotated files, oldest first
        self._old_until_s = 0.0
        self._absent = False
        self._before = self.load_position(Position)

    def position(self) -> Position | None:
        old = self._rotated[0] if self._rotated else None
        if old is not None and not old.drained:
            return old.position()
        if self._file is None:
            return None
        return msgspec.structs.replace(self._file.position(), old=old and old.position())

    def read(self) -> list[Reading]:
        found: list[Reading] = []
        if self._file is None:
            self._begin(found)
        else:
            self._check_rotation(found)
        self.more = not self._report_rotated(found)  # keep the order: rotated files first
        if self._file is not None and not self.more:
            self._report_lines(self._file, found)
            self.more = not self._file.drained
        return found

    def condition(self, readings: list[Reading]) -> Condition:
        if self._file is not None:
            return WORKING
        problem = self.tree.last_error or f"/{self._path} does not exist"
        return Condition("failed", f"{problem}: check the file, or its name in agent.toml")

    def close(self) -> None:
        super().close()
        for file in (*self._rotated, self._file):
            if file is not None:
                file.close()
        self._rotated, self._file = [], None

    def _begin(self, found: list[Reading]) -> None:
        """Open the file and resume at the cursor. Called on each poll until the file exists."""
        file = self._open(self._path)
        if file is None:
            if not self._absent and not self.tree.has(self._path):
                self._absent = True
                found.append(note(self.tree.source, "absent", f"/{self._path} does not exist yet"))
            return
        self._file, before = file, self._before
        if before is None:
            if not self._absent:
                file.skip()
        elif file.key == (before.device, before.inode):
            if not self._resume(file, before):
                self._report_truncation(found)
        elif (old := self._find_renamed(before)) is not None:
            self._rotate(old, found)
        else:
            text = f"/{self._path} was replaced while the agent was down; the old file's last lines are lost"
            found.append(note(self.tree.source, "lost", text))
            self._rotated = self._open_missed(_mtime_ns(self._cursor), found)
        if (
            before is not None
            and before.old is not None
            and (old := self._find_renamed(before.old)) is not None
        ):
            self._rotated.insert(0, old)
            self._old_until_s = self.clock() + GRACE_S

    def _check_rotation(self, found: list[Reading]) -> None:
        """Check whether the file was rotated or truncated."""
        assert self._file is not None
        self.tree.reading = self._path
        try:
            info = os.stat(self.tree.root / self._path)
        except OSError:
            return  # in the middle of a rotation; what is open stays readable
        if (info.st_dev, info.st_ino) != self._file.key:
            fresh = self._open(self._path)
            if fresh is not None:
                old, self._file = self._file, fresh
                self._rotate(old, found)
        elif self._file.is_truncated():
            self._file.rewind()
            self._report_truncation(found)

    def _rotate(self, old: _OpenFile, found: list[Reading]) -> None:
        while len(self._rotated) >= OLD_MAX:
            first = self._rotated.pop(0)
            self._report_lines(first, found, last=True)
            first.close()
            if not first.drained:
                text = f"/{self._path} is rotated faster than it can be read; lines are lost"
                found.append(note(self.tree.source, "lost", text))
        self._old_until_s = self.clock() + GRACE_S
        old.drained = False
        found.append(
            note(self.tree.source, "rotated", f"/{self._path} was rotated; reading the rest of the old file")
        )
        self._rotated.append(old)
        self._rotated += self._open_missed(os.fstat(old.descriptor).st_mtime_ns, found)

    def _open_missed(self, since_ns: int, found: list[Reading]) -> list[_OpenFile]:
        """Open the files that were created and rotated unseen: same folder and name, modified since then."""
        folder, name = os.path.split(self._path)
        known = {file.key for file in (*self._rotated, self._file) if file is not None}
        missed: list[tuple[int, str]] = []
        for other in self.tree.names(folder, name)[:_NEIGHBOURS_MAX]:
            path = os.path.join(folder, other)
            changed_ns, rotated = _mtime_ns(self.tree.root / path), _ROTATED.fullmatch(other, len(name))
            if rotated is None or changed_ns <= since_ns:
                continue
            if rotated["packed"]:
                text = f"/{path} was compressed before it was read; some of its lines may be lost"
                found.append(note(self.tree.source, "lost", text))
            else:
                missed.append((changed_ns, path))
        if len(missed) > OLD_MAX:
            text = (
                f"/{self._path} was rotated {len(missed)} times between reads; lines of the oldest files"
                " are lost"
            )
            found.append(note(self.tree.source, "lost", text))
        opened = [file for _, path in sorted(missed)[-OLD_MAX:] if (file := self._open(path)) is not None]
        for file in opened:
            if file.key in known:
                file.close()
        return [file for file in opened if file.key not in known]

    def _report_rotated(self, found: list[Reading]) -> bool:
        """Report the lines of the rotated files. Return False if they have more."""
        while self._rotated:
            old = self._rotated[0]
            finished = old.drained and (len(self._rotated) > 1 or self.clock() >= self._old_until_s)
            self._report_lines(old, found, last=finished)
            if not old.drained:
                return False
            if finished:
                self._rotated.pop(0).close()
            elif len(self._rotated) == 1:
                return True  # its writer may not have switched yet
        return True

    def _report_truncation(self, found: list[Reading]) -> None:
        text = f"/{self._path} was truncated; reading from the start, earlier lines may be lost"
        found.append(note(self.tree.source, "truncated", text))

    def _report_lines(self, file: _OpenFile, found: list[Reading], *, last: bool = False) -> None:
        for line in file.lines(last=last):
            # A writer that keeps its old offset in a truncated file leaves NUL bytes before its line.
            if line := line.strip(b"\0\r")[:LINE_BYTES_MAX]:
                found.append(Reading("log", {"source": self._name, "line": line.decode(errors="replace")}))

    def _resume(self, file: _OpenFile, before: Position) -> bool:
        file.offset = before.offset
        file.mark, file.torn = bytes.fromhex(before.mark), before.torn
        if file.is_truncated():
            file.rewind()
            return False
        return True

    def _find_renamed(self, before: Position) -> _OpenFile | None:
        """Find the previous file under a new name in the same folder, unless compressed or deleted."""
        folder = os.path.dirname(self._path)
        for name in self.tree.names(folder)[:_NEIGHBOURS_MAX]:
            path = os.path.join(folder, name)
            try:
                info = os.stat(self.tree.root / path)
            except OSError:
                continue
            if (info.st_dev, info.st_ino) == (before.device, before.inode):
                file = self._open(path)
                if file is not None and self._resume(file, before):
                    return file
        return None

    def _open(self, path: str) -> _OpenFile | None:
        self.tree.reading = path
        try:
            descriptor = os.open(self.tree.root / path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                return _OpenFile(descriptor, 0)
            os.close(descriptor)
            raise OSError(errno.ESPIPE, "not a regular file")
        except OSError as error:
            self.tree.report_unreadable(path, error)
            return None


def _mtime_ns(path: Path) -> int:
    """Return a regular file's mtime, or 0 for anything else."""
    try:
        info = os.stat(path)
    except OSError:
        return 0
    return info.st_mtime_ns if stat.S_ISREG(info.st_mode) else 0
