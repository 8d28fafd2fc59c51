"""Buffer the nodes' telemetry on its way to the store, as numbered JSON lines files in a directory.

A file's number is its start time, in seconds since 1970. A line is a sample, a rank's step, or a count of
lost lines; the first line records each node's stream position before this file. The newest file belongs to
the writer. Torn lines are ignored.

A sample has `metrics`, its names joined by commas, and `readings`. DuckDB reads these six times as fast as
the object `v`, which is what earlier releases wrote, and what is written if a name has a comma.
"""

import contextlib
import os
import re
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec

from gridagent.wire import StreamRecord
from gridctl.history.storage.base import check_free_space

#: A file is rotated at this size or age, after which it can be compacted.
FILE_BYTES = 64 << 20
FILE_S = 300.0
#: Reached only if nothing compacts the spool; the newest lines are then dropped.
SPOOL_BYTES = 4 << 30

_NAME = re.compile(r"[0-9]{10}\.jsonl")
_NUMBERS = frozenset((int, float))
_encode = msgspec.json.Encoder().encode

#: A record's node, seq and time, and its text in the spool.
Line = tuple[str, int, float, bytes]


def spooled(folder: Path, after: int = 0) -> list[Path]:
    """Return the files numbered above `after`, in order; the last may still be growing."""
    try:
        with os.scandir(folder) as entries:  # regular files only: reading a FIFO would block
            names = sorted(entry.name for entry in entries if _NAME.fullmatch(entry.name) and entry.is_file())
    except (FileNotFoundError, NotADirectoryError):
        return []
    return [path for path in map(folder.joinpath, names) if int(path.stem) > after]


def spooled_bytes(paths: Iterable[Path]) -> int:
    """Return the size of those files that a compaction has not deleted meanwhile."""
    size = 0
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            size += path.stat().st_size
    return size


class Spool:
    """The single writer of a spool. It drops and counts lines that cannot be written, and does not raise."""

    def __init__(self, folder: Path, bytes_max: int = SPOOL_BYTES) -> None:
        self._folder = folder
        self._bytes_max = bytes_max
        self._seen: dict[str, tuple[int, float]] = {}  #: node -> seq and time of its last accepted record
        self._fd = -1
        self._size = self._before = 0
        self._opened_unix_s = 0.0
        self._unreported_lost = 0  #: lines lost since the last `lost` line
        self.offered_bytes = 0  #: since the start, whether or not they could be written
        self.lost = 0  #: since the start
        self.why = ""  #: why the newest lines were lost; empty while none are

    def write(self, records: Iterable[StreamRecord], now_unix_s: float) -> None:
        """Append samples and progress records; skip duplicates and other kinds."""
        self.write_lines(filter(None, map(line_of, records)), now_unix_s)

    def write_lines(self, lines: Iterable[Line], now_unix_s: float) -> None:
        """Append the lines that are no duplicates."""
        if self._fd < 0 and not self._seen:
            self._restore_positions()
        taken: dict[str, tuple[int, float]] = {}
        encoded = []
        for node, seq, t_unix_s, text in lines:
            last_seq, last_unix_s = taken.get(node) or self._seen.get(node, (0, 0.0))
            if seq > last_seq or t_unix_s > last_unix_s:
                encoded.append(text)
                taken[node] = (seq, t_unix_s)
        if encoded:
            self._append(encoded, now_unix_s)
            self._seen |= taken

    def close(self) -> None:
        """Close the current file; the next `write` starts a new one."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _append(self, encoded: list[bytes], now_unix_s: float) -> None:
        notice = [_encode({"lost": self._unreported_lost})] if self._unreported_lost else []
        content = b"\n".join([*notice, *encoded, b""])
        self.offered_bytes += len(content)
        try:
            if self._fd < 0 or self._size > FILE_BYTES or not 0 <= now_unix_s - self._opened_unix_s < FILE_S:
                self._rotate(now_unix_s)
            if self.why:  # a compaction may have made room
                self._before = spooled_bytes(spooled(self._folder)[:-1])
            if self._before + self._size + len(content) > self._bytes_max:
                raise OSError(0, f"{self._folder} is full: {self._bytes_max} bytes are not yet compacted")
            check_free_space(self._folder)
            self._write(content)
        except OSError as error:
            self.lose(len(encoded), error.strerror or str(error))
        else:
            self._unreported_lost, self.why = 0, ""

    def lose(self, count: int, why: str) -> None:
        """Count `count` lines as lost."""
        self._unreported_lost += count
        self.lost += count
        self.why = why

    def _write(self, content: bytes) -> None:
        view = memoryview(content)
        try:
            while view:
                view = view[os.write(self._fd, view) :]
        except OSError:
            with contextlib.suppress(OSError):
                os.ftruncate(self._fd, self._size)
            raise
        self._size += len(content)

    def _rotate(self, now_unix_s: float) -> None:
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = spooled(self._folder)
        number = max(int(now_unix_s), int(found[-1].stem) + 1 if found else 1)
        self.close()
        self._before = spooled_bytes(found)
        path = self._folder / f"{number:010d}.jsonl"
        self._fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        self._size, self._opened_unix_s = 0, now_unix_s
        self._write(_encode({"seqs": self._seen}) + b"\n")

    def _restore_positions(self) -> None:
        """Restore the stream positions from the newest file."""
        for path in spooled(self._folder)[-1:]:
            with contextlib.suppress(OSError), path.open("rb") as file:
                for line in file:
                    with contextlib.suppress(msgspec.MsgspecError, ValueError, TypeError, LookupError):
                        entry = msgspec.json.decode(line)
                        for node, (seq, t_unix_s) in entry.get("seqs", {}).items():
                            self._seen[node] = (int(seq), float(t_unix_s))
                        if "seq" in entry:
                            self._seen[entry["node"]] = (int(entry["seq"]), float(entry["t_unix_s"]))


class _Sample(msgspec.Struct, gc=False):
    seq: int
    t_unix_s: float
    node: str
    device: str
    metrics: msgspec.Raw
    readings: list[float]


@lru_cache(maxsize=256)
def _joined(*names: str) -> msgspec.Raw | None:
    """Return a line's `metrics`; None if a name has a comma."""
    return None if any("," in name for name in names) else msgspec.Raw(_encode(",".join(names)))


def _sample_text(record: StreamRecord, device: str, values: dict[str, Any]) -> bytes:
    """Return the line of a sample's numeric values; empty if it has none."""
    readings = [*values.values()]
    if not _NUMBERS.issuperset(map(type, readings)):
        values = {name: value for name, value in values.items() if type(value) in _NUMBERS}
        readings = [*values.values()]
    if not values:
        return b""
    seq, t_unix_s, node = record.seq, record.t_unix_s, record.node
    if (metrics := _joined(*values)) is None:
        return _encode({"seq": seq, "t_unix_s": t_unix_s, "node": node, "device": device, "v": values})
    return _encode(_Sample(seq, t_unix_s, node, device, metrics, readings))


def line_of(record: StreamRecord) -> Line | None:
    """Return the spool line for a sample (numeric values only) or a step; None for anything else."""
    v, node, seq, t_unix_s = record.v, record.node, record.seq, record.t_unix_s
    if (
        record.kind == "sample"
        and isinstance(v.get("device"), str)
        and isinstance(values := v.get("v"), dict)
    ):
        if text := _sample_text(record, v["device"], values):
            return node, seq, t_unix_s, text
    elif record.kind == "progress" and isinstance(v.get("job"), str) and isinstance(v.get("step"), int):
        names = (
            "rank",
            "epoch",
            "step",
            "step_s",
            "loss",
            "grad_norm",
            "world_size",
            "checkpoint_s",
            "startup_s",
        )
        fields = {name: v[name] for name in names if type(v.get(name)) in _NUMBERS}
        head = {"seq": seq, "t_unix_s": t_unix_s, "node": node, "job": v["job"]}
        return node, seq, t_unix_s, _encode(head | fields)
    return None
