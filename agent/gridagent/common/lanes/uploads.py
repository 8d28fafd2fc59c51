"""Send a snapshot to another agent: whole on one path, in parts on several. Join the parts there."""

import contextlib
import os
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlencode

import msgspec

from gridagent.common.host.memory import MemoryClaim
from gridagent.common.lanes.client import PeerClient, Request
from gridagent.errors import OpFailed, Refused
from gridagent.wire import Snapshot, plain
from gridagent.wire.lanes import Part, Receipt

#: A part costs a TLS handshake, and is what a lost path makes us send again.
PART_BYTES_MIN, PART_BYTES_MAX = 1 << 20, 32 << 20
_PARTS_PER_PATH, _STREAMS_PER_PATH, _PIECE_BYTES = 8, 2, 1 << 20
_EXPIRY_S = 120.0


def upload(client: PeerClient, target: str, snapshot: Snapshot, file: int, stop: threading.Event) -> None:
    """Send a snapshot from a file descriptor, until `stop` is set. Raises `OSError` or `OpFailed`."""

    def put(start: int, end: int, part: dict[str, int]) -> bytes:
        def pieces() -> Iterator[memoryview]:
            for at in range(start, end, _PIECE_BYTES):
                size_bytes = min(_PIECE_BYTES, end - at)
                if stop.is_set():
                    raise OpFailed("sending the snapshot was cancelled")
                if len(piece := os.pread(file, size_bytes, at)) != size_bytes:
                    raise OpFailed(f"the snapshot's file is shorter than its {snapshot.bytes} bytes")
                yield memoryview(piece)

        return client.send(
            Request("PUT", f"{target}?{urlencode(plain(snapshot) | part)}", end - start, pieces)
        )

    path_count, number = len(client.paths()), time.time_ns()
    if path_count == 1 or not snapshot.bytes:
        put(0, snapshot.bytes, {})
        return
    part_bytes = min(
        max(-(-snapshot.bytes // (path_count * _PARTS_PER_PATH)), PART_BYTES_MIN), PART_BYTES_MAX
    )

    def put_part(start: int) -> bool:
        reply = put(start, min(start + part_bytes, snapshot.bytes), plain(Part(number, start)))
        return msgspec.json.decode(reply, type=Receipt).stored

    with ThreadPoolExecutor(path_count * _STREAMS_PER_PATH) as pool:
        receipts = list(pool.map(put_part, range(0, snapshot.bytes, part_bytes)))
    if not any(receipts):
        raise ConnectionError("it has lost some parts; its agent may have restarted")


class Assembly:
    """A snapshot that arrives in parts, in any order and maybe twice. It appears at `path` when whole."""

    def __init__(self, number: int, snapshot: Snapshot, path: Path) -> None:
        self.number, self.snapshot, self.stored = number, snapshot, False
        self._claim = MemoryClaim(snapshot.bytes, "the snapshot", path.parent)
        descriptor, draft = tempfile.mkstemp(".part", dir=path.parent)
        os.close(descriptor)  # an open file would outlast a purge
        self._draft, self._path = Path(draft), path
        self._ends: dict[int, int] = {}  #: of the complete parts, by their start
        self._used_s = time.monotonic()

    @property
    def expired(self) -> bool:
        return time.monotonic() - self._used_s > _EXPIRY_S

    def write(self, at: int, piece: bytes) -> None:
        """Write some of a part. Raises `Refused` or `OSError`."""
        if at + len(piece) > self.snapshot.bytes:
            raise Refused("bad-request", f"a part ends beyond the snapshot's {self.snapshot.bytes} bytes")
        if self._is_open():
            with self._draft.open("r+b") as file:
                file.seek(at)
                file.write(piece)
            try:
                self._claim.filled(len(piece))
            except OSError:
                self.discard()
                raise

    def part_ended(self, start: int, end: int) -> None:
        """Count a part that has been written. Raises `Refused` or `OSError`."""
        if not self._is_open():
            return
        self._ends[start], covered = end, 0
        while self._ends.get(covered, 0) > covered:
            covered = self._ends[covered]
        if covered == self.snapshot.bytes:
            self._draft.replace(self._path)
            self.stored = True

    def discard(self) -> None:
        """Free what an unfinished one holds."""
        with contextlib.suppress(OSError):
            self._draft.unlink()

    def _is_open(self) -> bool:
        if not (self.stored or self._draft.exists()):
            raise Refused("bad-request", "this upload was removed, or a later one has replaced it")
        self._used_s = time.monotonic()
        return not self.stored
