"""Notice writes to parameters and optimizer state that happen outside of the update. Pure."""

from collections.abc import Callable
from typing import Any

#: How many marks are read in the mean step of a job whose updates are regular.
_MARKS_PER_STEP = 64


class WriteMarks:
    """Tells whether some tensors were written to since the running step began, or since the last one ended.

    A *mark* is a tensor's version or address. A deep model has thousands, and in most jobs each update adds
    the same number to each. Once that was seen, the marks at a step's end are computed instead of read.
    An irregular step then looks like a write, so only a job that can go back to a snapshot may allow this.

    Args:
        read: Returns the present marks.
    """

    def __init__(self, read: Callable[[], list[Any]]) -> None:
        self._read = read
        self._at_begin: list[Any] | None = []  #: None: as at the end of the last step
        self._last_read: list[Any] = []  #: at the end of a step
        self._unread_steps = 0  #: those that have ended since
        self._growth: list[int] = []  #: of each mark in one step
        self._regular_steps = 0  #: for how long that has held

    @property
    def are_computed(self) -> bool:
        """Whether the running step began without reading the marks."""
        return self._at_begin is None

    def step_begun(self, *, may_compute: bool) -> None:
        """Note the marks at a step's first batch."""
        self._at_begin = None if may_compute and self._unread_steps else self._read()

    def step_ended(self, *, may_compute: bool) -> None:
        """Note the marks after a step's update."""
        self._unread_steps += 1
        allowed_steps = min(self._regular_steps // 2, len(self._last_read) // _MARKS_PER_STEP)
        if may_compute and self._unread_steps <= allowed_steps:
            return
        now = self._read()
        if may_compute and self._growth and now == self._at_end():
            self._regular_steps += self._unread_steps
        else:
            self._regular_steps = 0
            self._growth = _differences(self._last_read, now) if may_compute else []
        self._last_read = now
        self._unread_steps = 0

    def changed_since_begin(self) -> bool:
        """Return whether a tensor may have been written to since `step_begun`."""
        return self.changed_since_end() if self.are_computed else self._read() != self._at_begin

    def changed_since_end(self) -> bool:
        """Return whether a tensor may have been written to since `step_ended`."""
        return self._read() != self._at_end()

    def _at_end(self) -> list[Any]:
        if not (self._unread_steps and self._growth):
            return self._last_read
        pairs = zip(self._last_read, self._growth, strict=True)
        return [mark + growth * self._unread_steps for mark, growth in pairs]


def _differences(before: list[Any], now: list[Any]) -> list[int]:
    """Return nothing if the marks are not the same count of integers: an optimizer may keep any values."""
    if len(before) != len(now) or {*map(type, before), *map(type, now)} != {int}:
        return []
    return [new - old for old, new in zip(before, now, strict=True)]
