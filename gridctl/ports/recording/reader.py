"""Read recordings: agents' records, in order, as JSON lines; plain, .gz or .zst.

Reading is line by line, so memory does not depend on the length. A truncated last line ends the recording;
any other unreadable line is counted and skipped.
"""

import gzip
import json
import math
import sys
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, BinaryIO, TypeVar, cast

import msgspec

from gridagent.plural import plural
from gridagent.signals.lines import unwrap
from gridagent.wire import StreamRecord
from gridctl.errors import ConfigError
from gridctl.model.findings import WatchedNode
from gridctl.model.truth import Truth
from gridctl.ports.recording.ordering import Boots, Entry, interleaved

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

T = TypeVar("T")

_LINE_BYTES_MAX = 16 << 20
_NAMES = ("id", "rack", "nvlink_domain", "cooling_zone", "driver")


class Job(msgspec.Struct, frozen=True):
    """A job in the header, with the node of each rank."""

    id: str
    ranks: dict[str, str] = {}


class Header(msgspec.Struct, frozen=True):
    """The first line. Unknown fields are ignored, so that an older reader can read a newer recording."""

    recording: int
    name: str = ""
    start: str = ""
    interval_s: float = 1.0
    nodes: list[WatchedNode] = []
    jobs: list[Job] = []


class Recording:
    """An open recording: `header`, then a single pass over its records. `unreadable` counts skipped lines."""

    def __init__(self, path: Path) -> None:
        """Raises `ConfigError` if the file is not a recording, `OSError` if it cannot be read."""
        self.unreadable = 0
        self._truncation = ""
        self._closing = ExitStack()
        try:
            self._lines = self._read_lines(self._open(path))
            self.header = _decoded(next(self._lines, b""), Header)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            self.close()
            raise ConfigError(
                f"{path} is not a recording: its first line is not a header ({error})"
            ) from None
        except OSError:
            self.close()
            raise

    def close(self) -> None:
        """Close the file."""
        self._closing.close()

    @property
    def warnings(self) -> list[str]:
        """Return warnings for the user; complete once all records have been read."""
        left_out = [f"skipped {plural(self.unreadable, 'unreadable line')}"] * bool(self.unreadable)
        return left_out + [f"truncated or corrupt; later records are unknown: {self._truncation}"] * bool(
            self._truncation
        )

    def records(self) -> Iterator[StreamRecord]:
        """Yield the records in arrival order; `t_unix_s` counts from the recording's start."""
        start_unix_s = unwrap(f"{self.header.start} .").t_unix_s
        boots: dict[str, Boots] = defaultdict(lambda: Boots(start_unix_s))
        entries = interleaved(self._entries(), len(self.header.nodes))
        for seq, (t_s, node, kind, fields) in enumerate(entries, 1):
            boots[node].track(t_s, kind, fields)
            yield StreamRecord(seq=seq, boot=boots[node].boot, t_unix_s=t_s, node=node, kind=kind, v=fields)

    def _entries(self) -> Iterator[Entry]:
        decode = msgspec.json.Decoder(dict[str, Any]).decode
        for line in self._lines:
            try:
                fields = decode(line)
                node, kind = fields.pop("node"), fields.pop("kind")
                t_s = float(fields.pop("t"))
            except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
                self.unreadable += bool(line.strip())
                continue
            if isinstance(node, str) and isinstance(kind, str) and math.isfinite(t_s):
                yield t_s, node, kind, fields
            else:
                self.unreadable += 1

    def _read_lines(self, lines: BinaryIO) -> Iterator[bytes]:
        """Yield the lines of a file that may be truncated anywhere, even inside its compressed stream."""
        try:
            while line := lines.readline(_LINE_BYTES_MAX):
                yield line
        except (EOFError, gzip.BadGzipFile, zlib.error, zstd.ZstdError) as error:
            self._truncation = str(error)

    def _open(self, path: Path) -> BinaryIO:
        raw = self._closing.enter_context(path.open("rb"))
        magic = raw.peek(4)[:4]
        if magic[:2] == b"\x1f\x8b":
            return cast(BinaryIO, self._closing.enter_context(gzip.GzipFile(fileobj=raw)))
        if magic == b"\x28\xb5\x2f\xfd":
            return cast(BinaryIO, self._closing.enter_context(zstd.ZstdFile(raw)))
        return raw


def compressing_writer(path: Path, raw: BinaryIO) -> BinaryIO:
    """Return a writer into `raw`, compressed as the suffix of `path` requires; the bytes are reproducible."""
    if path.suffix == ".gz":
        return cast(BinaryIO, gzip.GzipFile("", "wb", 6, raw, mtime=0))
    return cast(BinaryIO, zstd.ZstdFile(raw, "wb")) if path.suffix == ".zst" else raw


def _decoded(text: bytes, kind: type[T]) -> T:
    """Decode JSON, treating null as absent and accepting numbers as names, since writers differ."""

    def members(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        given = ((name, value) for name, value in pairs if value is not None)
        return {name: str(value) if name in _NAMES and type(value) is int else value for name, value in given}

    return msgspec.convert(json.loads(text, object_pairs_hook=members), kind)


def truth_path(recording: Path) -> Path:
    """Return the ground-truth path: NAME.truth.json beside NAME.jsonl, NAME.jsonl.gz or .zst."""
    name = recording.name
    for ending in (".gz", ".zst", ".jsonl"):
        name = name.removesuffix(ending)
    return recording.with_name(f"{name}.truth.json")


def truth_of(recording: Path) -> Truth:
    """Return a recording's ground truth. Raises `ConfigError` if it is missing or invalid."""
    path = truth_path(recording)
    try:
        return _decoded(path.read_bytes(), Truth)
    except FileNotFoundError:
        raise ConfigError(f"{recording} cannot be scored: its ground-truth file {path} is missing") from None
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ConfigError(f"{path} is not a valid ground-truth file: {error}") from None


def job_members(jobs: Iterable[Job]) -> dict[str, set[str]]:
    """Map each node to the ids of the jobs that have a rank on it."""
    members: dict[str, set[str]] = {}
    for job in jobs:
        for node in job.ranks.values():
            members.setdefault(node, set()).add(job.id)
    return members
