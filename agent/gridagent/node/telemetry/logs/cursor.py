"""The base of log sources: a cursor in the agent's home, so that a restart repeats and skips no line."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import msgspec

from gridagent.common.host.fsync import write_file
from gridagent.node.telemetry import Reading
from gridagent.node.telemetry.host.polled import Probe
from gridagent.node.telemetry.host.sysfs import Tree, note

#: Longer lines are truncated; the kernel truncates its own at about 1 kB.
LINE_BYTES_MAX = 8192

P = TypeVar("P", bound=msgspec.Struct)


class LogProbe(Probe):
    """Reads a log from where the previous agent stopped. `cursor` is the file that stores that position."""

    HAS_CURSOR = True
    INTERVAL_S = 0.2
    INTERVAL_MIN_S = 0.05

    def __init__(self, tree: Tree, cursor: Path, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(tree, clock)
        self._cursor = cursor
        self._acknowledged: msgspec.Struct | None = None
        self._saved: msgspec.Struct | None = None
        self._write_error = ""

    def position(self) -> msgspec.Struct | None:
        """Return the position after the last read."""
        raise NotImplementedError

    def acknowledge(self) -> list[Reading]:
        self._acknowledged = self.position()
        return self.save_position()

    def close(self) -> None:
        self.save_position()

    def save_position(self) -> list[Reading]:
        """Save the position that the spool has reached. A write error is reported once and loses no line."""
        if self._acknowledged is None or self._acknowledged == self._saved:
            return []
        try:
            self._cursor.parent.mkdir(mode=0o700, exist_ok=True)
            # Lines may repeat after a machine crash.
            write_file(self._cursor, msgspec.json.encode(self._acknowledged), None, durable=False)
            self._saved = self._acknowledged
        except OSError as error:
            if str(error) != self._write_error:
                self._write_error = str(error)
                what = f"{self._cursor} cannot be written: {error.strerror}"
                return [note(self.tree.source, "no-cursor", f"{what}; lines may repeat after a restart")]
        return []

    def load_position(self, kind: type[P]) -> P | None:
        """Return the position that an earlier agent saved, or None if there is no readable one."""
        try:
            return msgspec.json.decode(self._cursor.read_bytes(), type=kind)
        except (OSError, msgspec.DecodeError):
            return None
