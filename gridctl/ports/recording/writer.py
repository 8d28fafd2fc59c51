"""Write recordings for `gridctl.ports.recording.reader`: one file, plain or .gz, one line per record."""

import contextlib
import gzip
import os
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import BinaryIO

import msgspec

from gridagent.common.redact import redacted
from gridagent.wire import StreamRecord
from gridctl.errors import ConfigError
from gridctl.ports.recording.reader import Header

#: A killed recorder loses at most this many seconds.
FLUSH_S = 2.0
#: A larger backward step of a clock is recorded as a jump; a smaller one is clamped to keep the node's order.
SET_BACK_S = 30.0
#: These kinds of records hold no text of a user's.
_NUMBERS = ("sample", "progress")
_OWN = ("t", "node", "kind")

_encode = msgspec.json.Encoder().encode


def check_name(path: Path) -> None:
    """Raise `ConfigError` if the file exists or its name lacks a recording's suffix."""
    if not path.name.endswith((".jsonl", ".jsonl.gz")):
        raise ConfigError(f"{path}: a recording's name must end in .jsonl or .jsonl.gz")
    if path.exists():
        raise ConfigError(f"{path} exists already and is not overwritten: choose another name")


class Recorder:
    """An open recording. Raises `ConfigError` for a bad name, `OSError` if it cannot be written."""

    def __init__(
        self, path: Path, header: Header, start_unix_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        check_name(path)
        self._start_unix_s, self._clock = start_unix_s, clock
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        self._raw = os.fdopen(descriptor, "wb")
        packed = path.suffix == ".gz"
        self._packer = gzip.GzipFile(fileobj=self._raw, mode="wb", filename="") if packed else None
        self._file: gzip.GzipFile | BinaryIO = self._packer or self._raw
        self._last_s: dict[str, float] = {}
        self._flush_s = clock() + FLUSH_S
        self.records = 0
        self._file.write(_encode(header) + b"\n")

    def __enter__(self) -> "Recorder":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close the file. After a write error it is readable up to that point."""
        if error is None:
            self.close()
        else:
            with contextlib.suppress(OSError):
                self.close()

    def write(self, record: StreamRecord) -> None:
        """Write one record."""
        t_s = round(record.t_unix_s - self._start_unix_s, 6)
        last_s = self._last_s.get(record.node, t_s)
        if last_s - SET_BACK_S < t_s < last_s:
            t_s = last_s
        self._last_s[record.node] = t_s
        own = {"t": t_s, "node": record.node, "kind": record.kind}
        values = record.v if record.kind in _NUMBERS else redacted(record.v)
        fields = {f"{record.kind}_{key}" if key in _OWN else key: value for key, value in values.items()}
        self._file.write(_encode({**own, **fields}) + b"\n")
        self.records += 1

    def flush(self) -> None:
        """Flush to the kernel, at most once per `FLUSH_S`; call this often."""
        if self._clock() >= self._flush_s:
            self._flush_s = self._clock() + FLUSH_S
            if self._packer:
                self._packer.flush(zlib.Z_SYNC_FLUSH)
            self._raw.flush()

    def close(self) -> None:
        """Finish, fsync and close the file."""
        try:
            if self._packer:
                self._packer.close()
            self._raw.flush()
            os.fsync(self._raw.fileno())
        finally:
            self._raw.close()
