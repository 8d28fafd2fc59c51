"""Detect values that matter only if they persist: N of M samples raise a finding, a quiet run clears it.

The rules are in gridctl/rules/levels.tsv. A row costs 8 bytes of history per device, plus its last increases.
"""

from array import array
from collections import deque
from collections.abc import Iterator, Mapping
from math import isnan, nan
from typing import Any

from gridagent.common.plural import plural
from gridagent.common.signals.values import number
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding
from gridctl.rules.tables import LevelRow

#: Shared by all devices whose counters do not change, which is nearly all of a fleet.
_NO_RISES: Mapping[int, deque[float]] = {}


class Levels:
    """Apply the rows of levels.tsv to one device. An unknown value counts neither way."""

    __slots__ = ("_active_rows", "_at_s", "_history", "_last", "_name", "_node", "_rises", "_rows", "changed")

    def __init__(self, rows: list[LevelRow], node: str, name: str) -> None:
        self._rows = rows
        self._node = node
        self._name = name
        #: by row: the last samples (32 at most) as bits, the newest lowest
        self._history = array("I", [0]) * len(rows)
        self._active_rows = 0  #: active rows, as bits
        self._last = array("d", [nan]) * len(rows)  #: by row; NaN until a value is read
        self._at_s: dict[int, float] = {}  #: `rate` row -> when its counter was last read
        self._rises = _NO_RISES
        self.changed = True  #: whether the last sample changed any state

    def feed(self, t_unix_s: float, values: Mapping[str, object]) -> Iterator[Finding | Cleared]:
        """Process one sample: metric -> value."""
        self.changed = False
        load_pct = number(values.get("util_pct"))
        for index, row in enumerate(self._rows):
            if row.load_pct and (load_pct is None or load_pct < row.load_pct):
                continue
            value = number(values.get(row.metric))
            if value is None:
                continue
            if row.test == "rises":
                holds, ended = self._check_rises(index, row, t_unix_s, value)
            elif row.test == "rate":
                holds, ended = self._rate(index, row, t_unix_s, value)
            else:
                holds, ended = self._check_level(index, row, values, value)
            bit = 1 << index
            if holds and not self._active_rows & bit:
                self._active_rows |= bit
                yield self._finding(t_unix_s, row, value)
            elif ended and self._active_rows & bit:
                self._active_rows &= ~bit
                if not self._raised_by_other_row(row):
                    yield Cleared(row.kind, self._name, row.layer)

    def adopt(self, rule: str, t_unix_s: float) -> bool:
        """Activate a row that an earlier controller raised at that time; False if there is no such row."""
        for index, row in enumerate(self._rows):
            if row.rule == rule:
                self._active_rows |= 1 << index
                self._history[index] = (1 << row.of) - 1
                if row.test == "at_most":
                    self._last[index] = row.value + 1  # it was above the limit once
                elif row.test == "rises":
                    self._rises = {index: deque([t_unix_s], maxlen=row.count), **self._rises}
                return True
        return False

    def _raised_by_other_row(self, gone: LevelRow) -> bool:
        """Return whether another active row raises the same finding as `gone`."""
        active = [row for index, row in enumerate(self._rows) if self._active_rows >> index & 1]
        return any((row.kind, row.layer) == (gone.kind, gone.layer) for row in active)

    def _check_level(
        self, index: int, row: LevelRow, values: Mapping[str, object], value: float
    ) -> tuple[bool, bool]:
        if row.test == "at_least":
            hit = value >= row.value
        elif row.test == "at_most":
            hit = value <= row.value
            if not hit:
                self.changed |= isnan(self._last[index])
                self._last[index] = value
            elif isnan(self._last[index]):
                # It was never above the limit: an unused port, or a sensor that is not wired.
                return (False, False)
        elif row.test == "mask":
            hit = value >= 0 and bool(int(value) & int(row.value))
        else:
            limit = number(values.get(f"{row.metric}_max"))
            hit = limit is not None and 0 < value < limit
        return self._record_hit(index, row, hit)

    def _record_hit(self, index: int, row: LevelRow, hit: bool) -> tuple[bool, bool]:
        history = (self._history[index] << 1 | hit) & ((1 << row.of) - 1)
        self.changed |= history != self._history[index]
        self._history[index] = history
        return history.bit_count() >= row.count, history == 0

    def _rate(self, index: int, row: LevelRow, t_unix_s: float, value: float) -> tuple[bool, bool]:
        last, last_s = self._last[index], self._at_s.get(index)
        self._last[index], self._at_s[index] = value, t_unix_s
        self.changed |= value != last
        if last_s is None or value < last or t_unix_s <= last_s:
            return False, False
        return self._record_hit(index, row, value - last >= row.value * (t_unix_s - last_s))

    def note_skipped(self, t_unix_s: float, form: Any) -> None:
        """Advance the read time of the `rate` counters for an equal sample that was skipped."""
        for index, at_s in self._at_s.items():
            if t_unix_s > at_s and number(getattr(form, self._rows[index].metric)) is not None:
                self._at_s[index] = t_unix_s

    def _check_rises(self, index: int, row: LevelRow, t_unix_s: float, value: float) -> tuple[bool, bool]:
        last, value = self._last[index], value // row.value
        self._last[index] = value
        rises = self._rises.get(index)
        self.changed |= value != last or bool(rises)
        if value > last:  # a counter that goes down has been reset
            if rises is None:
                rises = deque(maxlen=row.count)
                self._rises = {**self._rises, index: rises}
            rises.append(t_unix_s)
        if not rises:
            return False, False
        within = len(rises) == row.count and t_unix_s - rises[0] <= row.window_s
        ended = t_unix_s - rises[-1] > row.window_s
        if ended:
            self._rises = {other: times for other, times in self._rises.items() if other != index}
        return within, ended

    def _finding(self, t_unix_s: float, row: LevelRow, value: float) -> Finding:
        if row.test == "rises":
            by = f" by {row.value:g}" if row.value > 1 else ""
            times = plural(row.count, "time")
            seen = f"{row.metric} went up{by} {times} within {row.window_s:.0f} s, to {value:g}"
        elif row.test == "rate":
            limit = f"{row.value:g}/s in {row.count} of {row.of} readings"
            seen = f"{row.metric} went up by at least {limit}, to {value:g}"
        else:
            seen = f"{row.metric} is {value:g}, abnormal in {row.count} of {row.of} samples"
        return Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device=self._name,
            kind=row.kind,
            severity=row.severity,
            action=row.action,
            when=row.when,
            why=[f"{seen}: {row.meaning}"],
            rule=f"level.{row.rule}",
            layer=row.layer,
            fault=row.fault,
        )
