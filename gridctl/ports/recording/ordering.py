"""What agents say of their records, and other writers of recordings may not: in which order they came, of
which boot they are, and how late a line of a log is told."""

import math
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from datetime import UTC, datetime
from itertools import chain, islice
from typing import Any

import msgspec

from gridagent.signals.lines import KernelLine, unwrap

#: Seconds since the start, node, kind, all other fields.
Entry = tuple[float, str, str, dict[str, Any]]

#: So many entries show how a file is ordered.
_HEAD = 20_000
#: A step of one node's time counts up to this: more may be a jump of its clock.
_STEP_MAX_S = 60.0
#: A date without a zone may be so far from the same time in UTC.
_ZONES_S = 14 * 3600.0
_YEAR_S, _DAY_S = 366 * 86400.0, 86400.0
#: No machine is back from a reboot sooner.
_REBOOT_MIN_S = 30.0
#: Lines of several processors, and of several readers, overtake each other by less.
_OVERTAKEN_S = 60.0


def interleaved(entries: Iterator[Entry], nodes: int) -> Iterator[Entry]:
    """As they would have arrived. Those of a file that tells node after node, or in batches, are sorted.

    Every other file keeps its order, which says more than the nodes' clocks do. Raises `OSError`.
    """
    head = list(islice(entries, _HEAD))
    whole = chain(head, entries)
    return _by_time(whole) if _in_batches(head, nodes) else whole


def _in_batches(head: Sequence[Entry], nodes: int) -> bool:
    """Does a third of the nodes' time pass while no other node has a word?"""
    last_s: dict[str, float] = {}
    before, alone_s, all_s = "", 0.0, 0.0
    for t_s, node, _, _ in head:
        step_s = min(max(t_s - last_s.get(node, t_s), 0.0), _STEP_MAX_S)
        all_s += step_s
        alone_s += step_s * (node == before)
        last_s[node], before = t_s, node
    return max(nodes, len(last_s)) > 1 and alone_s > max(all_s / 3, _STEP_MAX_S)


def _by_time(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Each node's own order stays. SQLite sorts in a temporary file what does not fit its few megabytes."""
    reached_s: dict[str, float] = {}

    def row(entry: Entry) -> tuple[float, bytes]:
        t_s, node, _, _ = entry
        reached_s[node] = max(t_s, reached_s.get(node, t_s))
        return reached_s[node], msgspec.json.encode(entry)

    try:
        with closing(sqlite3.connect("", check_same_thread=False)) as database:
            database.execute("CREATE TABLE entries (t_s, entry)")
            database.executemany("INSERT INTO entries VALUES (?, ?)", map(row, entries))
            for (entry,) in database.execute("SELECT entry FROM entries ORDER BY t_s, rowid"):
                yield msgspec.json.decode(entry, type=Entry)
    except sqlite3.OperationalError as error:
        raise OSError(
            f"the recording is not in order of time, and cannot be sorted in TMPDIR: {error}"
        ) from None


class Boots:
    """Follows one node's entries: `boot` is that of the last one. `start_unix_s`: of the recording."""

    def __init__(self, start_unix_s: float | None) -> None:
        self.boot = ""
        self._start_unix_s = start_unix_s
        self._named: str | None = ""  # as beats call it; None: it has begun, and no beat has told of it yet
        self._heard_s = math.inf
        self._uptime_s = 0.0

    def take(self, t_s: float, kind: str, fields: dict[str, Any]) -> None:
        """A line printed long before gets `late_s`: whoever reads a log from its start tells such."""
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
            self._heard_s = t_s

    def _by_uptime_s(self, t_s: float, printed: KernelLine) -> float:
        if printed.uptime_s is None or not self.boot:
            return 0.0
        if self._named and max(printed.uptime_s, _REBOOT_MIN_S) <= t_s - self._heard_s:
            # Its kernel is younger than its last beat: this is the first word of the next boot.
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
