"""The append-only, hash-chained log of an agent's operations and a controller's history.

A journal is a folder of segments `NNNNNNNN.jsonl`. One line is one record:

    {"seq", "t_unix_s", "kind", "actor", "data", "prev", "hash"}

`seq` starts at 1 and rises by one; `prev` is the hash of the previous record (64 zeros for the first); `hash`
is the SHA-256 of the line's own bytes without the hash member. Keys are written in a fixed order, so a hash
depends only on the content, and verification needs no re-encoding.

A record is on disk once `append` returns. A lock file allows one writer; readers take no lock. The chain
cannot reveal that the newest records were removed: to detect that, compare `Verification.head` with a copy
kept elsewhere.
"""

import contextlib
import errno
import hashlib
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Protocol

import msgspec

from gridagent.common.host.fsync import make_folder, sync_folder
from gridagent.common.locks import open_lock
from gridagent.common.repeats import decode_shared
from gridagent.errors import GridagentError

GENESIS = "0" * 64
SEGMENT_BYTES = 16 << 20

LEAP_S = 30 * 86400.0  #: `verify` reports longer gaps: a running controller writes more often
_SEGMENT_NAME = re.compile(r"[0-9]{8}\.jsonl")
_HASH_MEMBER = re.compile(rb',"hash":"([0-9a-f]{64})"}\n')
_HASH_MEMBER_BYTES = 76
_FULL = (errno.ENOSPC, errno.EDQUOT)


class JournalError(GridagentError):
    """Base class of this module's errors."""


class JournalLocked(JournalError):
    """Another process holds this journal's write lock."""


class JournalFull(JournalError):
    """No space left for the record. Nothing of it was kept; append again once there is space."""


class JournalDamaged(JournalError):
    """A line is not a valid record. `verify` reports where the chain breaks."""


class _Body(msgspec.Struct, frozen=True, kw_only=True):
    seq: int
    t_unix_s: float
    kind: str
    actor: str
    data: dict[str, Any]
    prev: str


class Record(_Body, frozen=True, kw_only=True):
    """One record. `kind`: finding, incident, decision, plan, `gate`, run, step, audit, lease, note."""

    hash: str


class Position(msgspec.Struct, frozen=True):
    """The place after a record. The default is a journal's beginning."""

    seq: int = 0
    head: str = GENESIS  #: that record's hash
    offset_bytes: int = 0  #: counted across the segments


class Repair(msgspec.Struct, frozen=True, kw_only=True):
    """An unterminated last line that was found on opening, and how it was repaired."""

    segment: str
    bytes: int
    kept: bool  #: True: a whole record that lacked its newline. False: a torn write, truncated
    text: str  #: the bytes themselves (the first 4096), undecodable ones replaced


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `verify`."""

    ok: bool
    records: int  #: number of valid records, counted from the first
    first_bad: int | None  #: the seq expected where the chain breaks
    what: str  #: what is wrong there, "" if nothing
    head: str  #: hash of the last valid record
    torn_bytes: int = 0  #: bytes of an unfinished last line: not damage, the next open repairs it
    clock_back: int = 0  #: records older than their predecessor: not damage
    clock_back_first: int | None = None  #: seq of the first of these
    clock_leaps: int = 0  #: records more than `LEAP_S` after their predecessor: a pause, or a clock change
    clock_leaps_first: int | None = None  #: seq of the first of these
    segment: str = ""  #: the segment in which the chain breaks
    offset: int = 0  #: of the first bad line in it, in bytes
    foreign: tuple[str, ...] = ()  #: entries of the folder that are not part of the journal


_encode = msgspec.json.Encoder(order="deterministic").encode
_decode = msgspec.json.Decoder(Record).decode


class Writer(Protocol):
    """A journal in any store. Its records can be read from a folder, with this module's functions."""

    @property
    def last_seq(self) -> int: ...

    @property
    def head(self) -> str: ...

    def append(self, kind: str, actor: str, data: dict[str, Any]) -> Record:
        """Write one record durably."""

    def close(self) -> None: ...


class Journal:
    """The single writer of a journal folder (created if missing, readable by its owner only). Thread-safe.

    A torn last line (power loss, `kill -9`) is truncated and reported in `repair` and in a `note` record.
    A `mirror` of another journal adds no such record.

    Raises:
        JournalLocked: Another writer is alive.
        JournalDamaged: The last record is invalid.
    """

    def __init__(
        self,
        directory: Path | str,
        clock: Callable[[], float] = time.time,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        mirror: bool = False,
    ) -> None:
        self._mirror = mirror
        self.directory = Path(directory)
        self.repair: Repair | None = None
        self.last_seq = 0
        self.head = GENESIS
        self._clock = clock
        self._segment_bytes = segment_bytes
        self._guard = threading.Lock()
        self._fd = -1
        self._size = 0
        self._number = 0
        self._dirty = False
        make_folder(self.directory)
        self._lock_fd = _lock(self.directory)
        try:
            self._open()
        except BaseException:
            self.close()
            raise

    def append(self, kind: str, actor: str, data: dict[str, Any]) -> Record:
        """Write one record and fsync it.

        Raises `JournalFull` if there is no space and `JournalError` for any other failure; the journal is
        then unchanged and can be appended to again.
        """
        with self._guard:
            line, _ = self.next_line(kind, actor, data)
            return self._add(line)

    def next_line(self, kind: str, actor: str, data: dict[str, Any]) -> tuple[bytes, str]:
        """Return the line and hash of the next record, without writing it. Raises `JournalError`."""
        if self._lock_fd < 0:
            raise JournalError(f"the journal {self.directory} is closed")
        body = _Body(
            seq=self.last_seq + 1,
            t_unix_s=float(self._clock()),
            kind=kind,
            actor=actor,
            data=data,
            prev=self.head,
        )
        try:
            head = _encode(body)
        except (TypeError, ValueError, OverflowError) as error:
            raise JournalError(f"a {kind} record of {actor} cannot be written as JSON: {error}") from error
        digest = hashlib.sha256(head).hexdigest()
        return b'%s,"hash":"%s"}\n' % (head[:-1], digest.encode()), digest

    def extend(self, lines: Iterable[bytes]) -> list[Record]:
        """Append another journal's lines. Raises like `append`, or `JournalDamaged` if they do not chain."""
        with self._guard:
            checker, records = _Checker(self.last_seq, self.head), []
            for line in lines:
                if problem := checker.feed(line):
                    raise JournalDamaged(f"record {self.last_seq + 1}: {problem}")
                records.append(self._add(line))
            return records

    def _add(self, line: bytes) -> Record:
        record = _decode(line)
        try:
            self._write(line)
        except OSError as error:
            raise self._failure(error) from error
        self.last_seq, self.head = record.seq, record.hash
        return record

    def close(self) -> None:
        """Close the journal and release the lock. Idempotent."""
        with self._guard:
            for fd in (self._fd, self._lock_fd):
                if fd >= 0:
                    os.close(fd)
            self._fd = self._lock_fd = -1

    def __enter__(self) -> "Journal":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _open(self) -> None:
        """Find the end of the chain, repair a torn tail, and open the last segment for appending."""
        segments = _segments(self.directory)
        for path in reversed(segments):
            content = path.read_bytes()
            end = content.rfind(b"\n") + 1
            if path is segments[-1] and end < len(content):
                end = self._repair_tail(path, content, end)
                content = content[:end]
            if content:
                start = content.rfind(b"\n", 0, end - 1) + 1
                self._resume_from(path, content[start:].rstrip(b"\n") + b"\n")
                break
        if segments:
            self._number = int(segments[-1].stem)
            self._fd = os.open(segments[-1], os.O_WRONLY | os.O_APPEND)
            self._size = os.fstat(self._fd).st_size
        else:
            self._next_segment()
        if self.repair and not self._mirror:
            with contextlib.suppress(JournalFull):  # `self.repair` still reports it
                self.append("note", "journal", {"repair": msgspec.to_builtins(self.repair)})

    def _repair_tail(self, path: Path, content: bytes, end: int) -> int:
        """Repair the unfinished last line of `path` and return the new end of the content."""
        tail = content[end:]
        kept = _parse_verified(tail + b"\n") is not None
        fd = os.open(path, os.O_WRONLY)
        try:
            os.ftruncate(fd, end)
            if kept:
                os.pwrite(fd, tail + b"\n", end)
            os.fsync(fd)
        finally:
            os.close(fd)
        text = tail[:4096].decode(errors="replace")
        self.repair = Repair(segment=path.name, bytes=len(tail), kept=kept, text=text)
        return len(content) if kept else end

    def _resume_from(self, path: Path, line: bytes) -> None:
        record = _parse_verified(line)
        if record is None:
            raise JournalDamaged(
                f"the last record in {path} is damaged, so nothing can be appended;"
                f" run `gridctl journal verify`, then move {self.directory} aside to start a new journal"
            )
        self.last_seq, self.head = record.seq, record.hash

    def _write(self, line: bytes) -> None:
        if self._dirty:
            self._undo()
        if self._size and self._size + len(line) > self._segment_bytes:
            self._next_segment()
        self._dirty = True
        view = memoryview(line)
        while view:
            view = view[os.write(self._fd, view) :]
        os.fsync(self._fd)
        self._dirty = False
        self._size += len(line)

    def _next_segment(self) -> None:
        path = self.directory / f"{self._number + 1:08d}.jsonl"
        # O_NONBLOCK: if the path is a FIFO, fail instead of hanging.
        fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o600)
        try:
            sync_folder(self.directory)
        except BaseException:
            os.close(fd)
            raise
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._size, self._number = fd, os.fstat(fd).st_size, self._number + 1

    def _undo(self) -> None:
        os.ftruncate(self._fd, self._size)
        os.fsync(self._fd)
        self._dirty = False

    def _failure(self, error: OSError) -> JournalError:
        if self._dirty:
            with contextlib.suppress(OSError):  # tried again before the next write
                self._undo()
        if error.errno in _FULL:
            return JournalFull(f"no space left for the journal {self.directory}: free some, then try again")
        return JournalError(f"cannot write the journal {self.directory}: {error.strerror}")


class Tail:
    """A non-blocking, lock-free reader that resumes where it stopped. With `damaged`, skips invalid lines.

    A record may be read just before its writer has flushed it.
    """

    def __init__(self, directory: Path | str, after: int = 0, *, damaged: bool = False) -> None:
        self._directory = Path(directory)
        self._damaged = damaged
        self._after = after
        self._segment = ""
        self._offset = 0

    def new(self) -> Iterator[Record]:
        """Yield the complete records since the last call. Raises `JournalDamaged` at an invalid line."""
        segments = _segments(self._directory)
        if not self._segment:
            segments = _segments_from(segments, self._after + 1)
        for path in segments:
            if path.name < self._segment:
                continue
            if path.name != self._segment:
                self._segment, self._offset = path.name, 0
            yield from self._segment_records(path, last=path is segments[-1])

    def _segment_records(self, path: Path, *, last: bool) -> Iterator[Record]:
        with path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n") and last:
                    return  # being written, or torn; the writer's next open repairs it
                record = _parse(line)
                if record is None and not self._damaged:
                    raise JournalDamaged(
                        f"{path} at byte {self._offset}: not a record; run `gridctl journal verify`"
                    )
                self._offset += len(line)
                if record and record.seq > self._after:
                    self._after = record.seq
                    yield record


def read(directory: Path | str, after: int = 0, *, damaged: bool = False) -> Iterator[Record]:
    """Yield the complete records with a seq above `after`, without locking or checking hashes.

    An invalid line raises `JournalDamaged`, or is skipped with `damaged`. A torn last line is skipped.
    """
    return Tail(directory, after, damaged=damaged).new()


def segments(directory: Path | str, after: int = 0) -> list[Path]:
    """Return the files with the records above `after`, in order; the first may also hold earlier ones."""
    return _segments_from(_segments(Path(directory)), after + 1)


def read_verified(directory: Path | str, after: int, head: str) -> Iterator[tuple[Record, bytes]]:
    """Yield the records above `after` with their lines, verifying each hash and the chain.

    `head` is the hash of record `after`. Raises `JournalDamaged` at the first invalid record, after yielding
    all before it. A torn last line is skipped.
    """
    checker = _Checker(after, head)
    files = segments(directory, after)
    for path in files:
        with path.open("rb") as file:
            for line in file:
                if not line.endswith(b"\n") and path is files[-1]:
                    return
                record = _parse(line)
                if record is not None and record.seq <= after:
                    continue
                if problem := checker.feed(line):
                    raise JournalDamaged(f"{path}: {problem}; run `gridctl journal verify`")
                assert record is not None
                yield record, line


def read_from(directory: Path | str, start: Position) -> Iterator[tuple[Record, bytes]]:
    """Like `read_verified`, but read no byte before `start`, and skip no complete line after it."""
    checker = _Checker(start.seq, start.head)
    files = _segments(Path(directory))
    skip_bytes = start.offset_bytes
    for path in files:
        with path.open("rb") as file:
            skip_bytes -= file.seek(min(skip_bytes, os.fstat(file.fileno()).st_size))
            for line in file:
                if not line.endswith(b"\n") and path is files[-1]:
                    return
                if problem := checker.feed(line):
                    raise JournalDamaged(f"{path}: {problem}; run `gridctl journal verify`")
                assert checker.last is not None
                yield checker.last, line


def verify(directory: Path | str) -> Verification:
    """Check every byte of a journal: hashes, chain and order. Damage is returned, never raised."""
    checker = _Checker()
    segments = _segments(Path(directory))
    checker.foreign = _foreign_files(Path(directory))
    for path in segments:
        offset = 0
        with path.open("rb") as file:
            for line in file:
                if not line.endswith(b"\n") and path is segments[-1]:
                    checker.torn_bytes = len(line)
                elif problem := checker.feed(line):
                    return checker.result(f"{problem} (in {path.name})", path.name, offset)
                offset += len(line)
    return checker.result("")


def _foreign_files(directory: Path) -> tuple[str, ...]:
    """Return the names in a journal's folder that are neither segments nor its lock."""
    own = {"writer.lock", *(path.name for path in _segments(directory))}
    names = os.listdir(directory) if directory.is_dir() else []
    return tuple(sorted(name for name in names if name not in own))


class _Checker:
    def __init__(self, records: int = 0, head: str = GENESIS) -> None:
        self.records = records
        self.head = head
        self.last: Record | None = None  #: the last valid record that it was fed
        self.torn_bytes = 0
        self._t_unix_s = float("-inf")
        self._clock_back: list[int] = []
        self._clock_back_count = 0
        self._leaps: list[int] = []
        self._leaps_count = 0
        self.foreign: tuple[str, ...] = ()

    def feed(self, line: bytes) -> str:
        """Check the next line and return what is wrong with it, or ""."""
        record = _parse(line)
        expected = self.records + 1
        if record is None:
            return "the line is not a valid record: modified or truncated"
        if not _has_its_hash(line):
            return "the record was modified: hash mismatch"
        if record.seq > expected:
            return f"records {expected} to {record.seq - 1} are missing or out of order"
        if record.seq < expected:
            return f"unexpected record {record.seq}: inserted, repeated or out of order"
        if record.prev != self.head:
            return "the record does not chain to the previous one: one of them was replaced"
        if record.t_unix_s < self._t_unix_s:
            self._clock_back = self._clock_back or [record.seq]
            self._clock_back_count += 1
        if self.records and record.t_unix_s > self._t_unix_s + LEAP_S:
            self._leaps = self._leaps or [record.seq]
            self._leaps_count += 1
        self.records, self.head, self._t_unix_s = record.seq, record.hash, record.t_unix_s
        self.last = record
        return ""

    def result(self, what: str, segment: str = "", offset: int = 0) -> Verification:
        return Verification(
            ok=not what,
            records=self.records,
            first_bad=self.records + 1 if what else None,
            what=what,
            head=self.head,
            torn_bytes=self.torn_bytes,
            clock_back=self._clock_back_count,
            clock_back_first=self._clock_back[0] if self._clock_back else None,
            clock_leaps=self._leaps_count,
            clock_leaps_first=self._leaps[0] if self._leaps else None,
            segment=segment,
            offset=offset,
            foreign=self.foreign,
        )


def _parse(line: bytes) -> Record | None:
    try:
        return decode_shared(line, _decode)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return None


def _parse_verified(line: bytes) -> Record | None:
    return _parse(line) if _has_its_hash(line) else None


def _has_its_hash(line: bytes) -> bool:
    """Return whether the hash at the end of a line matches its bytes."""
    member = _HASH_MEMBER.fullmatch(line[-_HASH_MEMBER_BYTES:])
    if member is None:
        return False
    hasher = hashlib.sha256(memoryview(line)[:-_HASH_MEMBER_BYTES])  # no copy: a line may have 100 MB
    hasher.update(b"}")
    return hasher.hexdigest().encode() == member[1]


def _segments(directory: Path) -> list[Path]:
    """Return the segments in order. Only regular files count: reading a FIFO would block forever."""
    try:
        with os.scandir(directory) as entries:
            names = sorted(e.name for e in entries if _SEGMENT_NAME.fullmatch(e.name) and e.is_file())
    except FileNotFoundError:
        return []
    return [directory / name for name in names]


def _segments_from(segments: list[Path], seq: int) -> list[Path]:
    """Return the segments from the one that holds record `seq` onward."""
    for index in range(len(segments) - 1, 0, -1):
        with segments[index].open("rb") as file:
            record = _parse(file.readline())
        if record is not None and record.seq <= seq:
            return segments[index:]
    return segments


def _lock(directory: Path) -> int:
    """Take the writer's lock. The kernel releases it however the process ends."""
    path = directory / "writer.lock"
    try:
        fd = open_lock(path, if_supported=True)
    except BlockingIOError:
        holder = path.read_text(errors="replace")[:32].strip()
        raise JournalLocked(
            f"the journal {directory} is being written by process {holder or 'unknown'};"
            " only one writer is allowed: stop that process, or use another folder"
        ) from None
    with contextlib.suppress(OSError):  # the lock holds even if the disk is full
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd
