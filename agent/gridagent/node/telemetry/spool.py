"""The spool: every record of a node is appended to segment files before it is streamed.

A segment is named after the seq of its first record. A record is written to the kernel at once, so a killed
agent loses none, and fsynced within `SYNC_S`. Only fsynced records are streamed, so whatever a reader has
seen is on disk and its seq is never reused. A full spool deletes its oldest segment and lists the lost
records in a `gap` record; the same goes for records that could not be written.

A recovery needs the stream, so on a full disk records are streamed from memory until they can be written.
Their highest seq goes into a small file that is overwritten in place, and a restarted agent continues there.
"""

import asyncio
import contextlib
import itertools
import math
import os
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.host.reserve import with_reserve
from gridagent.wire import StreamRecord

SYNC_S = 0.2
RETRY_S = 1.0
SEGMENT_BYTES = 8 << 20
#: The most records kept in memory while writes fail.
PENDING_MAX = 20_000
READ_BYTES = 256 << 10
#: The most that one write takes, so that an attempt on a full disk is cheap.
WRITE_BYTES = 256 << 10


class _Seq(msgspec.Struct):
    seq: int


_encode = msgspec.json.Encoder().encode
_decode_seq = msgspec.json.Decoder(_Seq).decode


class Spool:
    """The single writer of a spool folder. Use it from one event loop, with `run` as a task.

    `streamed` is the file for the highest seq streamed from memory. Without it, records wait for the disk.
    """

    def __init__(
        self,
        folder: Path,
        node: str,
        boot: str,
        *,
        bytes_max: int,
        segment_bytes: int = SEGMENT_BYTES,
        clock: Callable[[], float] = time.time,
        streamed: Path | None = None,
    ) -> None:
        self._folder, self._node, self._boot, self._clock = folder, node, boot, clock
        self._segment_bytes = min(segment_bytes, max(bytes_max // 4, 1))
        self._bytes_max = bytes_max
        self._pending: deque[tuple[int, bytes]] = deque()
        self._wake = asyncio.Event()
        self._changed = asyncio.Condition()
        self._version = 0
        self._flush_requested = False
        self._dropped: tuple[int, int] | None = None  #: first and last seq that could not be written
        self._fd, self._newest, self._size = -1, 0, 0  #: the newest segment and its written size
        self._segments: dict[int, int] = {}  #: first seq -> flushed bytes, oldest first
        self.seq = self._resume()  #: of the newest record
        self._written_seq = self.seq  #: the newest record written to the kernel
        self._written = asyncio.Event()  #: set and replaced whenever that advances
        self._streamed_file = streamed
        self._streamed_seq = 0  #: pending records up to this one may be streamed
        if streamed is not None:
            self._resume_streamed(streamed)

    def append(self, kind: str, v: dict[str, Any], t_unix_s: float | None = None) -> int:
        """Queue a record and return its seq. Never blocks and never fails."""
        self.seq += 1
        if t_unix_s is None or not math.isfinite(t_unix_s):
            t_unix_s = self._clock()
        record = StreamRecord(
            seq=self.seq, boot=self._boot, t_unix_s=t_unix_s, node=self._node, kind=kind, v=v
        )
        self._pending.append((self.seq, _encode(record) + b"\n"))
        self._shed()
        self._wake.set()
        return self.seq

    def flush_now(self) -> None:
        """Flush and publish the queued records at once, because a stalled job is waiting for a reaction."""
        self._flush_requested = True

    async def stored(self) -> None:
        """Wait until all records appended so far would survive the death of this process.

        On a full disk, wait only until they can be streamed: the kernel log must still be read.
        """
        wanted = self.seq
        while self._written_seq < wanted:
            await self._written.wait()

    async def run(self) -> None:
        """Write appended records until cancelled; `close` writes the rest."""
        while True:
            await self._wake.wait()
            try:
                await self._store()
            except OSError:
                await asyncio.sleep(SYNC_S if await self._publish_unwritten() else RETRY_S)
                self._wake.set()

    def close(self) -> None:
        """Write and fsync the remaining records. Call it after `run` has ended."""
        if self._pending or self._fd >= 0:
            with contextlib.suppress(OSError):  # the disk is full, and there is nowhere left to report it
                self._write()
                os.fsync(self._fd)
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    async def follow(self, after: int) -> AsyncGenerator[bytes, None]:
        """Yield batches of whole lines with a seq above `after`, then new ones as they arrive, forever.

        A reader that is ahead has read an earlier, deleted spool, and is sent everything.
        """
        sent = after if after <= self.seq else 0  # 0 once the reader is no longer ahead of the disk
        first, offset = self._locate(sent)
        while True:
            version = self._version
            if offset < self._segments.get(first, 0):
                chunk = self._read(first, offset, self._segments[first])
                offset += len(chunk)
                if chunk := _without(chunk, sent):
                    sent = 0
                    yield chunk
            elif newer := [other for other in self._segments if other > first]:
                first, offset = newer[0], 0
            elif unwritten := self._unwritten(sent):
                sent = unwritten[0][0]
                yield b"".join(line for _, line in reversed(unwritten))
            else:
                async with self._changed:
                    while self._version == version:
                        await self._changed.wait()

    def _unwritten(self, after: int) -> list[tuple[int, bytes]]:
        """Return the pending records above `after` that may be streamed, the newest first."""
        if self._size != self._segments.get(self._newest, 0) or self._streamed_seq <= after:
            return []  # what is written but not yet published comes first
        newer = itertools.takewhile(lambda entry: entry[0] > after, reversed(self._pending))
        return [entry for entry in newer if entry[0] <= self._streamed_seq]

    def _locate(self, after: int) -> tuple[int, int]:
        """Return the (segment, offset) of the first record with a seq above `after`."""
        first = max((first for first in self._segments if first <= after + 1), default=0)
        offset = 0
        if first:
            with self._path(first).open("rb") as lines:
                for line in lines:
                    if offset >= self._segments[first] or _seq_of(line) > after:
                        break
                    offset += len(line)
        return first, offset

    def _read(self, first: int, offset: int, end: int) -> bytes:
        with self._path(first).open("rb") as file:
            file.seek(offset)
            chunk = file.read(min(READ_BYTES, end - offset))
            return chunk if chunk.endswith(b"\n") else chunk + file.readline()

    async def _store(self) -> None:
        """Write incoming records for `SYNC_S`, then fsync and publish them."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + SYNC_S
        while True:
            self._wake.clear()
            self._write()
            if self._dropped:
                self._append_gap(*self._dropped)
                self._dropped = None
            if self._flush_requested:
                self._flush_requested = False
                break
            try:
                async with asyncio.timeout_at(end_s):
                    await self._wake.wait()
            except TimeoutError:
                break
        await self._sync()
        await self._publish()

    async def _publish_unwritten(self) -> bool:
        """After a failed write, let readers have the pending records. Return whether that worked."""
        if self._streamed_file is None:
            return False
        try:
            if self._size != self._segments.get(self._newest, 0):
                await self._sync()
            _overwrite(self._streamed_file, self.seq)
        except OSError:
            return False
        self._streamed_seq = self.seq
        self._mark_stored(self.seq)
        await self._publish()
        return True

    async def _sync(self) -> None:
        flushing = asyncio.ensure_future(asyncio.to_thread(os.fsync, self._fd))
        try:
            await asyncio.shield(flushing)
        finally:
            await asyncio.wait([flushing])  # even if cancelled: `close` must not close the file mid-fsync
        self._segments[self._newest] = self._size
        self._trim()

    async def _publish(self) -> None:
        async with self._changed:
            self._version += 1
            self._changed.notify_all()

    def _write(self) -> None:
        """Write pending records to the kernel, each whole. Raises `OSError`; the rest stays pending."""
        while self._pending:
            if self._fd < 0 or self._size >= self._segment_bytes:
                self._open(self._pending[0][0])
            size, count = self._size, 0
            for _, line in self._pending:
                size, count = size + len(line), count + 1
                if size >= min(self._segment_bytes, self._size + WRITE_BYTES):
                    break
            view = memoryview(b"".join(line for _, line in itertools.islice(self._pending, count)))
            try:
                while view:
                    view = view[os.write(self._fd, view) :]
            except OSError:
                os.ftruncate(self._fd, self._size)
                raise
            self._size = size
            for _ in range(count):
                last, _ = self._pending.popleft()
            self._mark_stored(last)

    def _mark_stored(self, seq: int) -> None:
        self._written_seq = max(self._written_seq, seq)
        self._written.set()
        self._written = asyncio.Event()

    def _open(self, first: int) -> None:
        """Fsync the current segment and switch to the segment `first`."""
        fd = os.open(self._path(first), os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        if self._fd >= 0:
            os.fsync(self._fd)
            os.close(self._fd)
            self._segments[self._newest] = self._size
        self._fd, self._newest, self._size = fd, first, 0
        self._segments[first] = 0

    def _trim(self) -> None:
        while len(self._segments) > 1 and sum(self._segments.values()) > self._bytes_max:
            first, following = list(self._segments)[:2]
            with contextlib.suppress(FileNotFoundError):
                self._path(first).unlink()
            del self._segments[first]
            self._append_gap(first, following - 1)

    def _shed(self) -> None:
        """Drop the oldest pending records if the disk fails or cannot keep up."""
        while len(self._pending) > PENDING_MAX:
            last, _ = self._pending.popleft()
            self._dropped = (self._dropped[0] if self._dropped else last, last)

    def _append_gap(self, first: int, last: int) -> None:
        self.append("gap", {"first": first, "last": last, "records": last - first + 1})

    def _resume(self) -> int:
        """Load the previous run's segments, truncate a torn last line, and return the newest seq."""
        found = (path for path in self._folder.glob("*.jsonl") if path.stem.isdecimal())
        paths = sorted(path for path in found if path.is_file())  # reading a FIFO would block forever
        for path in paths:
            self._segments[int(path.stem)] = path.stat().st_size
        if not paths:
            return 0
        first = int(paths[-1].stem)
        self._open(first)
        content = paths[-1].read_bytes()
        seq, size = first - 1, len(content)
        while size:
            begin = content.rfind(b"\n", 0, size - 1) + 1
            line = content[begin:size]
            if line.endswith(b"\n") and (last := _seq_of(line)) >= 0:
                seq = last
                break
            size = begin
        os.ftruncate(self._fd, size)
        os.fsync(self._fd)
        self._size = self._segments[first] = size
        return seq

    def _resume_streamed(self, path: Path) -> None:
        """Skip the seqs that the previous run streamed and never wrote, and allocate the file."""
        streamed = 0
        with contextlib.suppress(OSError, ValueError):
            streamed = int(path.read_bytes())
        with contextlib.suppress(OSError):
            with_reserve(path.parent, lambda: _overwrite(path, streamed))
        if streamed > self.seq:
            first, self.seq = self.seq + 1, streamed
            self._append_gap(first, streamed)

    def _path(self, first: int) -> Path:
        return self._folder / f"{first:020d}.jsonl"


def _overwrite(path: Path, seq: int) -> None:
    """Write a seq over the last one, which takes no new space."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.pwrite(descriptor, b"%020d\n" % seq, 0)
    finally:
        os.close(descriptor)


def _without(chunk: bytes, sent: int) -> bytes:
    """Return the lines without the leading ones up to seq `sent`."""
    if not sent:
        return chunk
    unsent = itertools.dropwhile(lambda line: _seq_of(line) <= sent, chunk.splitlines(keepends=True))
    return b"".join(unsent)


def _seq_of(line: bytes) -> int:
    try:
        return _decode_seq(line).seq
    except msgspec.MsgspecError:
        return -1
