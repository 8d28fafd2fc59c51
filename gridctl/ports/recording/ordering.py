"""Infer what agents report but other recording writers may omit: arrival order, boot id and log delay."""

import math
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime
from itertools import chain
from typing import Any

import msgspec

from gridagent.common.signals.lines import KernelLine, unwrap

#: Seconds since the start, node, kind, all other fields.
RawRecord = tuple[float, str, str, dict[str, Any]]

#: The number of entries inspected to detect a file's ordering.
_HEAD = 20_000
#: The size of their lines, which take up to thirty times as much once decoded.
_HEAD_BYTES = 16 << 20
#: The cap on one step of a node's time; a larger step may be a clock jump.
_STEP_MAX_S = 60.0
#: The largest offset from UTC of a date without a time zone.
_ZONES_S = 14 * 3600.0
_YEAR_S, _DAY_S = 366 * 86400.0, 86400.0
#: No reboot is faster than this.
_REBOOT_MIN_S = 30.0
#: Lines from different CPUs or readers are out of order by less than this.
_OVERTAKEN_S = 60.0


def interleaved(
    entries: Iterator[RawRecord], nodes: int, read_bytes: Callable[[], int] = lambda: 0
) -> Iterator[RawRecord]:
    """Return the entries in arrival order, sorting a file that is written node by node or in batches.

    Other files keep their order, which is more reliable than the nodes' clocks. `read_bytes` tells how much
    of the file the entries so far took. Raises `OSError`.
    """
    head = []
    for entry in entries:
        head.append(entry)
        if len(head) >= _HEAD or read_bytes() > _HEAD_BYTES:
            break
    everything = chain(head, entries)
    return _by_time(everything) if _in_batches(head, nodes) else everything


def _in_batches(head: Sequence[RawRecord], nodes: int) -> bool:
    """Return whether over a third of the nodes' time passes between consecutive entries of one node."""
    last_s: dict[str, float] = {}
    before, alone_s, all_s = "", 0.0, 0.0
    for t_s, node, _, _ in head:
        step_s = min(max(t_s - last_s.get(node, t_s), 0.0), _STEP_MAX_S)
        all_s += step_s
        if node == before:
            alone_s += step_s
        last_s[node], before = t_s, node
    return max(nodes, len(last_s)) > 1 and alone_s > max(all_s / 3, _STEP_MAX_S)


def _by_time(entries: Iterable[RawRecord]) -> Iterator[RawRecord]:
    """Sort by time, keeping each node's own order. SQLite spills to a temporary file above a few MB."""
    reached_s: dict[str, float] = {}

    def row(entry: RawRecord) -> tuple[float, bytes]:
        t_s, node, _, _ = entry
        reached_s[node] = max(t_s, reached_s.get(node, t_s))
        return reached_s[node], msgspec.json.encode(entry)

    try:
        with closing(sqlite3.connect("", check_same_thread=False)) as database:
            database.execute("CREATE TABLE entries (t_s, entry)")
            database.executemany("INSERT INTO entries VALUES (?, ?)", map(row, entries))
            for (entry,) in database.execute("SELECT entry FROM entries ORDER BY t_s, rowid"):
                yield msgspec.json.decode(entry, type=RawRecord)
    except sqlite3.OperationalError as error:
        raise OSError(
            f"the recording is not in time order and cannot be sorted in TMPDIR: {error}"
        ) from error


class Boots:
    """Tracks one node's boots: `boot` is that of its last entry. `start_unix_s` is the recording's start."""

    def __init__(self, start_unix_s: float | None) -> None:
        self.boot = ""
        self._start_unix_s = start_unix_s
        self._named: str | None = ""  # the boot id in heartbeats; None: a new boot with no heartbeat yet
        self._last_beat_s = math.inf
        self._uptime_s = 0.0

    def track(self, t_s: float, kind: str, fields: dict[str, Any]) -> None:
        """Track one entry. Set `late_s` on an old line, such as a reader sends when it rereads a log."""
        if kind == "beat" and isinstance(named := fields.get("boot"), str):
            if self._named not in (None, named):
                self.boot, self._uptime_s = named, 0.0
            self._named = named
        elif kind == "log" and "late_s" not in fields and isinstance(line := fields.get("line"), str):
            printed = unwrap(line)
            by_uptime_s = self._by_uptime_s(t_s, printed) if fields.get("source") == "kmsg" else 0.0
            if late_s := max(by_uptime_s, self._by_date_s(t_s, printed)):
                fields["late_s"] = late_s
        if kind == "beat":
            self._last_beat_s = t_s

    def _by_uptime_s(self, t_s: float, printed: KernelLine) -> float:
        if printed.uptime_s is None or not self.boot:
            return 0.0
        if self._named and max(printed.uptime_s, _REBOOT_MIN_S) <= t_s - self._last_beat_s:
            # The uptime is shorter than the time since the last heartbeat, so the node has rebooted.
            self.boot, self._named, self._uptime_s = f"before {t_s}", None, 0.0
        self._uptime_s = max(self._uptime_s, printed.uptime_s)
        behind_s = self._uptime_s - printed.uptime_s
        return behind_s if behind_s > _OVERTAKEN_S else 0.0

    def _by_date_s(self, t_s: float, printed: KernelLine) -> float:
        if self._start_unix_s is None:
            return 0.0
        if printed.t_unix_s is not None:
            behind_s = self._start_unix_s + t_s - printed.t_unix_s
            return behind_s if behind_s > _ZONES_S else 0.0
        if printed.year_s is None:
            return 0.0
        start = datetime.fromtimestamp(self._start_unix_s, UTC).replace(year=2000)  # as `year_s` counts
        behind_s = (
            (start - datetime(2000, 1, 1, tzinfo=UTC)).total_seconds() + t_s - printed.year_s
        ) % _YEAR_S
        return behind_s if _ZONES_S + _DAY_S < behind_s < _YEAR_S / 2 else 0.0  # a day: 29 February
