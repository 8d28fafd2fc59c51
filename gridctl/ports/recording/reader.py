"""Read recordings: agents' records, in order, as JSON lines; plain or compressed.

Reading is line by line, so memory does not depend on the length. A truncated last line ends the recording;
any other unreadable line is counted and skipped. docs/reference/limits.md lists the limits.
"""

import gzip
import json
import os
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, TypeVar, cast

import msgspec

from gridagent.common.nesting import shallow
from gridagent.common.plural import plural
from gridagent.common.signals.lines import unwrap
from gridagent.wire import StreamRecord
from gridctl.errors import ConfigError
from gridctl.model.health.findings import WatchedNode
from gridctl.model.health.truth import Truth
from gridctl.ports.compressed import UnreadableArchive, open_decompressed
from gridctl.ports.recording.ordering import Boots, RawRecord, interleaved

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

T = TypeVar("T")

DOCUMENT_BYTES_MAX = 64 << 20  #: the header line, or a ground-truth file
LINE_BYTES_MAX = 1 << 20
SKIPPED_IN_A_ROW_MAX = 100_000
NODES_MAX = 100_000
NAME_CHARS_MAX = 256
GPUS_MAX = 1024
TIME_MAX_S = 1e10  #: leaves room for a writer that counts from 1970

_decode_fields = msgspec.json.Decoder(dict[str, Any]).decode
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
    excerpt: bool = False  #: taken from the history and sorted by time: a gap means that nothing was stored


class Recording:
    """An open recording: `header`, then a single pass over its records. `unreadable` counts skipped lines."""

    def __init__(self, path: Path) -> None:
        """Raises `ConfigError` if the file is no recording or beyond a limit, `OSError` if unreadable."""
        self.unreadable = 0
        self._path = path
        self._truncation = ""
        self._too_long = self._read_bytes = self._parsed = self._yielded = 0
        self._raw = path.open("rb")
        try:
            self._file = open_decompressed(self._raw, str(path))
            self.header = self._read_header()
            self._nodes = {node.name for node in self.header.nodes}
            self._check_nodes()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the file."""
        self._raw.close()

    @property
    def read_share(self) -> float:
        """Return how much of the file `records` has yielded, from 0 to 1; 0 for a pipe."""
        size_bytes = os.fstat(self._raw.fileno()).st_size
        share = min(1.0, self._raw.tell() / size_bytes) if size_bytes else 0.0
        return share * self._yielded / max(1, self._parsed)  # ordering reads ahead, at times to the end

    @property
    def warnings(self) -> list[str]:
        """Return warnings for the user; complete once all records have been read."""
        long = f", {self._too_long} longer than {LINE_BYTES_MAX >> 20} MiB" if self._too_long else ""
        left_out = [f"skipped {plural(self.unreadable, 'unreadable line')}{long}"] if self.unreadable else []
        return left_out + (
            [f"truncated or corrupt; later records are unknown: {self._truncation}"]
            if self._truncation
            else []
        )

    def records(self) -> Iterator[StreamRecord]:
        """Yield the records in arrival order; `t_unix_s` counts from the recording's start.

        Raises `ConfigError` at a limit.
        """
        start_unix_s = unwrap(f"{self.header.start} .").t_unix_s
        boots: dict[str, Boots] = defaultdict(lambda: Boots(start_unix_s))
        entries = interleaved(self._entries(), len(self.header.nodes), lambda: self._read_bytes)
        for seq, (t_s, node, kind, fields) in enumerate(entries, 1):
            self._yielded = seq
            boots[node].track(t_s, kind, fields)
            yield StreamRecord(seq=seq, boot=boots[node].boot, t_unix_s=t_s, node=node, kind=kind, v=fields)

    def _read_header(self) -> Header:
        try:
            header = _decoded(self._line(DOCUMENT_BYTES_MAX + 1), Header)
        except (msgspec.DecodeError, ValueError) as error:
            why = self._truncation or f"its first line is not a header ({error})"
            raise ConfigError(f"{self._path} is not a recording: {why}") from None
        for node in header.nodes:
            if not 0 <= node.gpus <= GPUS_MAX or len(node.name) > NAME_CHARS_MAX:
                raise ConfigError(
                    f"{self._path}: node {node.name[:40]!a} of the header must have 0 to {GPUS_MAX} GPUs, "
                    f"and a name of at most {NAME_CHARS_MAX} characters"
                )
        return header

    def _check_nodes(self) -> None:
        if max(len(self._nodes), len(self.header.nodes)) > NODES_MAX:
            raise ConfigError(
                f"{self._path} names more nodes than the limit of {NODES_MAX:,}: record a part of the fleet"
            )

    def _entries(self) -> Iterator[RawRecord]:
        skipped = 0
        while line := self._line(LINE_BYTES_MAX + 1):
            self._read_bytes += len(line)
            if len(line) > LINE_BYTES_MAX:
                self._skip_rest(line)
            elif entry := _entry(line):
                if entry[1] not in self._nodes:
                    self._nodes.add(entry[1])
                    self._check_nodes()
                skipped = 0
                self._parsed += 1
                yield entry
                continue
            self.unreadable += bool(line.strip())
            if (skipped := skipped + 1) > SKIPPED_IN_A_ROW_MAX:
                raise ConfigError(
                    f"{self._path} is not a recording: more than {SKIPPED_IN_A_ROW_MAX:,} lines in a row are "
                    "no records"
                )

    def _skip_rest(self, piece: bytes) -> None:
        self._too_long += 1
        while piece and not piece.endswith(b"\n"):
            piece = self._line(LINE_BYTES_MAX)

    def _line(self, bytes_max: int) -> bytes:
        """Return the next line, or nothing at the end, which may be inside a damaged compressed stream."""
        try:
            return self._file.readline(bytes_max)
        except UnreadableArchive as error:
            if error.beyond_limit:
                raise
            self._truncation = error.problem
            return b""


def _entry(line: bytes) -> RawRecord | None:
    try:
        fields = _decode_fields(shallow(line))
        node, kind = fields.pop("node"), fields.pop("kind")
        t_s = float(fields.pop("t"))
    except (msgspec.DecodeError, ValueError, KeyError, TypeError, OverflowError):
        return None
    named = isinstance(node, str) and isinstance(kind, str) and len(node) <= NAME_CHARS_MAX
    return (t_s, node, kind, fields) if named and abs(t_s) <= TIME_MAX_S else None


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

    if len(text) > DOCUMENT_BYTES_MAX:
        raise ValueError(f"it is longer than the limit of {DOCUMENT_BYTES_MAX >> 20} MiB")
    return msgspec.convert(json.loads(shallow(text), object_pairs_hook=members), kind)


def truth_path(recording: Path) -> Path:
    """Return the ground-truth path: NAME.truth.json beside NAME.jsonl, compressed or not."""
    name = recording.name
    for ending in (".gz", ".zst", ".xz", ".bz2", ".jsonl"):
        name = name.removesuffix(ending)
    return recording.with_name(f"{name}.truth.json")


def truth_of(recording: Path) -> Truth:
    """Return a recording's ground truth. Raises `ConfigError` if it is missing or invalid."""
    path = truth_path(recording)
    try:
        with path.open("rb") as file:
            truth = _decoded(file.read(DOCUMENT_BYTES_MAX + 1), Truth)
        if not all(abs(t_s) <= TIME_MAX_S for fault in truth.faults for t_s in (fault.t, fault.decisive_t)):
            raise ValueError(f"a fault's time is beyond the limit of {TIME_MAX_S:g} s")
        return truth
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
