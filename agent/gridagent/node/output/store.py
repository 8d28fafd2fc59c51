"""Read and limit the output that recorders keep. The files are a job's, and untrusted."""

import asyncio
import contextlib
import fcntl
import itertools
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path

from gridagent.common.redact import SplitSecrets, redacted_text
from gridagent.node.output.capture import FOLDER
from gridagent.node.output.recorder import LINE_BYTES_MAX, files_of, last_drawn, open_folder, prune
from gridagent.node.users.folders import guest_folder
from gridagent.node.users.job_folders import job_folders
from gridagent.node.users.names import USERS_FOLDER, uid_in
from gridagent.node.users.untrusted import files_in
from gridagent.wire.output import LINES_MAX, OutputQuery, OutputSegment

_SWEEP_S = 60.0
_ANSWER_BYTES_MAX, _SEGMENTS_MAX = 6 << 20, 200
#: What precedes the wanted lines is read too, since a secret may begin there.
_CONTEXT_BYTES, _CONTEXT_LINES = 16 << 10, 200
_PART = re.compile(r"(([0-9]{1,17})@(start|restart|move))@([0-9]{1,15})")
_RECORD = re.compile(rb"([0-9]{1,17})([ !])(.*)", re.DOTALL)
#: Control sequences, strings such as a window's title, and the short escapes.
_ESCAPES = re.compile(r"(?:\x1b\[|\x9b)[0-?]*[ -/]*[@-~]|\x1b[\]PX^_][^\x07\x1b]*\x07?|\x1b[ -/]*[0-~]")


def plain_line(raw: bytes) -> str:
    """Return a line as it last looked, without escape sequences."""
    text = _ESCAPES.sub("", last_drawn(raw)[:LINE_BYTES_MAX].decode(errors="replace"))
    return text.expandtabs().rstrip() + ("…" if len(raw) >= LINE_BYTES_MAX else "")


class OutputStore:
    """The folders of all users of the agent that listens on `socket`."""

    def __init__(self, socket: Path) -> None:
        self._socket = socket
        self._reading = asyncio.Lock()  # readers must not take all threads

    async def answer(self, query: OutputQuery) -> list[OutputSegment]:
        async with self._reading:
            return await asyncio.to_thread(self.read, query)

    def read(self, query: OutputQuery) -> list[OutputSegment]:
        """Return a rank's segments, oldest first. A guest's folder counts only for that guest's jobs."""
        found: list[OutputSegment] = []
        for socket, uid in itertools.product(self._sockets(), {None, uid_in(query.job)}):
            base = socket.parent if uid is None else guest_folder(socket, uid)
            with contextlib.suppress(FileNotFoundError, NotADirectoryError), _opened(base / FOLDER) as folder:
                found += _Reader(folder, uid, query).segments()
        return sorted(found, key=lambda segment: segment.started_unix_s)

    async def sweep(self) -> None:
        """Keep the folders within their limits. Runs until cancelled."""
        while True:
            await asyncio.to_thread(self.prune)
            await asyncio.sleep(_SWEEP_S)

    def _sockets(self) -> list[Path]:
        return [self._socket, *(folder / self._socket.name for folder in job_folders(self._socket.parent))]

    def _folders(self) -> list[Path]:
        bases = [socket.parent for socket in self._sockets()]
        of_guests = [path for base in bases for path in files_in(base / USERS_FOLDER, None)]
        return [base / FOLDER for base in (*bases, *(path for path in of_guests if not path.is_symlink()))]

    def prune(self) -> None:
        """Delete the oldest files beyond the limits."""
        for path in self._folders():
            with contextlib.suppress(OSError), _opened(path) as folder:
                prune(folder)


def read_copy(path: Path, query: OutputQuery) -> list[OutputSegment]:
    """Return a rank's segments from a copy of a node's folder, oldest first."""
    with contextlib.suppress(OSError), _opened(path) as folder:
        return _Reader(folder, None, query).segments()[::-1]
    return []


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    folder = open_folder(str(path))
    try:
        yield folder
    finally:
        os.close(folder)


class _Reader:
    """One query in one folder. The newest lines get the answer's room first."""

    def __init__(self, folder: int, uid: int | None, query: OutputQuery) -> None:
        self._folder, self._uid, self._query = folder, uid, query
        self._bytes_left, self._lines_left = _ANSWER_BYTES_MAX, LINES_MAX

    def segments(self) -> list[OutputSegment]:
        prefix = f"{self._query.job}@{self._query.rank}@"
        parts: dict[tuple[int, str, str], list[tuple[int, int, str]]] = {}
        for name, found in files_of(self._folder).items():
            if (
                name.startswith(prefix)
                and (part := _PART.fullmatch(name, len(prefix)))
                and self._is_own(found)
            ):
                parts.setdefault((int(part[2]), part[1], part[3]), []).append(
                    (int(part[4]), found.st_size, name)
                )
        return [self._segment(*key, sorted(parts[key])) for key in sorted(parts)[::-1][:_SEGMENTS_MAX]]

    def _is_own(self, found: os.stat_result) -> bool:
        return stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and self._uid in (None, found.st_uid)

    def _segment(
        self, start_us: int, name: str, how: str, parts: list[tuple[int, int, str]]
    ) -> OutputSegment:
        after, end = self._query.after.get(name, 0), parts[-1][0] + parts[-1][1]
        tail = min(self._query.tail, self._lines_left)
        size_bytes = 0
        if end > after:
            size_bytes = min(self._bytes_left, tail * (LINE_BYTES_MAX + 20) + _CONTEXT_BYTES)
        start = max(after - _CONTEXT_BYTES, end - size_bytes, 0)
        records: list[tuple[int, bytes]] = []  # each with the offset of its end
        is_open = False
        read_to = max(after, 0 if size_bytes else end)
        for offset, part_bytes, file in parts:
            skipped = max(0, start - offset)
            data, is_open = self._read(file, skipped, min(part_bytes - skipped, self._bytes_left))
            self._bytes_left -= len(data)
            if lines := data.split(b"\n")[bool(skipped) : -1][-tail - _CONTEXT_LINES :]:
                read_to = offset + skipped + data.rfind(b"\n") + 1
                at = read_to - sum(map(len, lines)) - len(lines)
                records += [(at := at + len(line) + 1, line) for line in lines]
        count = min(tail, sum(at > after for at, _ in records))
        self._lines_left -= count
        first = records[-count][0] - len(records[-count][1]) - 1 if count else read_to
        return OutputSegment(
            id=name,
            started_unix_s=start_us / 1e6,
            how=how,
            end=max(after, read_to),
            is_open=is_open,
            is_cut=first > after and count < self._query.tail + (self._query.tail >= LINES_MAX),
            lines=_lines([line for _, line in records[-count - _CONTEXT_LINES :]], count) if count else [],
        )

    def _read(self, name: str, offset: int, size_bytes: int) -> tuple[bytes, bool]:
        """Return bytes of a file, and whether its recorder holds it."""
        try:
            file = os.open(
                name, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_NOCTTY, dir_fd=self._folder
            )
        except OSError:
            return b"", False
        data = b""
        try:
            if self._is_own(os.fstat(file)):
                data = os.pread(file, max(0, size_bytes), offset)
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError as error:
            return data, isinstance(error, BlockingIOError)
        finally:
            os.close(file)
        return data, False


def _lines(records: list[bytes], count: int) -> list[tuple[float, str, bool]]:
    """Return the last `count` records, redacted."""
    secrets, lines = SplitSecrets(), []
    for number, record in enumerate(records):
        if found := _RECORD.fullmatch(record):
            text = plain_line(found[3])
            text = secrets.redacted(text, text)
            if number >= len(records) - count:
                lines.append((int(found[1]) / 1e6, redacted_text(text), found[2] == b"!"))
    return lines
