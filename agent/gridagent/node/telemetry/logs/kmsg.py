"""Source `kmsg`: the kernel log, read record by record from /dev/kmsg.

Records that were overwritten in the ring buffer (the read fails with EPIPE, or the sequence numbers have a
gap) are reported as a `note` with state `lost`. The last reported sequence number is saved with the boot ID:
a restarted agent resumes after it, and after a reboot the whole log is new. The record format is in the
kernel's ABI document `dev-kmsg`.
"""

import errno
import math
import os
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from gridagent.common.home import boot_id
from gridagent.common.plural import plural
from gridagent.node.telemetry import WORKING, Condition, Reading
from gridagent.node.telemetry.host.sysfs import Tree, note
from gridagent.node.telemetry.logs.cursor import LINE_BYTES_MAX, LogProbe

DEVICE = "dev/kmsg"
#: Without a cursor, older records are skipped as stale. After a reboot, none are skipped.
FIRST_S = 600.0
#: An older record carries `late_s`, its age when it was reported.
LATE_S = 5.0
RETRY_S = 10.0
_READ_BYTES = 64 << 10  #: must fit a record, or the read fails with EINVAL
_READS_MAX = 1000
_RECORD = re.compile(rb"[0-9]{1,4},(?P<seq>[0-9]{1,20}),(?P<usec>[0-9]{1,20}),[^;]{1,64};")


class Position(msgspec.Struct, frozen=True):
    """The last record that was reported."""

    boot: str
    seq: int


class Kmsg(LogProbe):
    """Yields `log` records of source `kmsg`, unchanged (prefixed with priority, number and time)."""

    def __init__(self, tree: Tree, cursor: Path, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__(tree, cursor, clock)
        self._boot = boot_id(str(tree.root))
        self._fd = -1
        self._retry_s = float("-inf")
        self._reported_errnos: set[int] = set()  #: the device's errnos that were already reported
        self._problem = ""  #: why the device is not open, and the remedy
        self._rest = b""
        self._drained_s: float | None = None  #: when a read last found nothing
        before = self.load_position(Position)
        #: The last reported record. None: unknown; -1: none in this boot.
        self._seq: int | None = None
        if before is not None and before.boot and self._boot:
            self._seq = before.seq if before.boot == self._boot else -1
        self._first = self._seq is None

    def position(self) -> Position | None:
        return None if self._seq is None else Position(self._boot, self._seq)

    def descriptor(self) -> int:
        return self._fd

    def read(self) -> list[Reading]:
        found: list[Reading] = []
        self.more = (self._fd >= 0 or self._open(found)) and self._drain(found)
        if self._fd >= 0 and not self.more:
            self._first = False
        return found

    def condition(self, readings: list[Reading]) -> Condition:
        return WORKING if self._fd >= 0 else Condition("failed", self._problem)

    def close(self) -> None:
        super().close()
        self._close()

    def _open(self, found: list[Reading]) -> bool:
        now_s = self.clock()
        if now_s < self._retry_s:
            return False
        self.tree.reading = DEVICE
        try:
            self._fd = os.open(self.tree.root / DEVICE, os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY)
        except FileNotFoundError:
            self._problem = f"/{DEVICE} does not exist: give the agent's container that device"
            if errno.ENOENT not in self._reported_errnos:
                self._reported_errnos.add(errno.ENOENT)
                found.append(
                    note(self.tree.source, "absent", f"/{DEVICE} does not exist: cannot read kernel messages")
                )
        except OSError as error:
            self.tree.report_unreadable(DEVICE, error)
            self._problem = (
                f"/{DEVICE} cannot be read ({error.strerror}): run the agent as root or with CAP_SYSLOG"
            )
        self._retry_s = now_s + RETRY_S
        return self._fd >= 0

    def _drain(self, found: list[Reading]) -> bool:
        """Read until nothing is left. Return True if it stopped early, at `_READS_MAX`."""
        for _ in range(_READS_MAX):
            now_s = self.clock()
            try:
                chunk = os.read(self._fd, _READ_BYTES)
            except BlockingIOError:
                self._drained_s = now_s
                return False
            except BrokenPipeError:
                continue  # the next record's number shows how many were lost
            except OSError as error:
                if error.errno not in self._reported_errnos:
                    self._reported_errnos.add(error.errno or 0)
                    text = f"/{DEVICE} failed ({error.strerror}) and will be reopened"
                    found.append(note(self.tree.source, "failed", text))
                self._problem = f"/{DEVICE} failed ({error.strerror}): check it with `dmesg`"
                self._close()
                return False
            if not chunk:
                self._drained_s = now_s
                return False
            found += self._records(chunk)
        return True

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._rest = -1, b""

    def _records(self, chunk: bytes) -> Iterator[Reading]:
        """Split a chunk into records. The device returns one per read; a pipe or file may return any part."""
        *lines, self._rest = (self._rest + chunk).split(b"\n")
        self._rest = self._rest[:LINE_BYTES_MAX]
        for line in lines:
            if line and not line.startswith(b" "):  # indented lines hold the record's key=value fields
                yield from self._line(line[:LINE_BYTES_MAX])

    def _line(self, line: bytes) -> Iterator[Reading]:
        v: dict[str, object] = {"source": "kmsg", "line": line.decode(errors="replace")}
        if match := _RECORD.match(line):
            seq, age_s = int(match["seq"]), self._age_s(int(match["usec"]) / 1e6)
            if self._seq is not None and seq <= self._seq:
                return
            if self._seq is not None and seq > self._seq + 1:
                lost = seq - self._seq - 1
                text = f"lost {plural(lost, 'kernel message')} before number {seq}: ring buffer overrun"
                yield note(self.tree.source, "lost", text, lost=lost)
            self._seq = seq
            if self._first and age_s > FIRST_S:
                return
            if age_s > LATE_S:
                v["late_s"] = round(age_s, 1)
        yield Reading("log", v)

    def _age_s(self, printed_s: float) -> float:
        """Return how long ago a record was printed.

        The kernel log's clock is never corrected and may drift by minutes within months, so the age is capped
        at the time since the last read that found nothing.
        """
        now_s = self.clock()
        since_drained_s = math.inf if self._drained_s is None else now_s - self._drained_s
        return min(now_s - printed_s, since_drained_s)
