"""Arithmetic for counters that reset or wrap around. No I/O."""

from collections.abc import Mapping

#: No CPU package or memory draws more, so a higher result means that the counter was reset.
WATTS_MAX = 2000.0


class Total:
    """A monotonic sum of counters, each of which may reset or vanish."""

    def __init__(self) -> None:
        self._last: dict[str, float] = {}
        self._sum = 0.0

    def add(self, values: Mapping[str, float | None]) -> float | None:
        """Add a reading of all counters and return the sum; None (unknown) if none ever had a value.

        A counter's first value, its count since boot, is added in full. A vanished counter keeps its
        contribution; when it returns, its increase is added, or its whole value after a reset.
        """
        for key, value in values.items():
            if value is not None:
                self._sum += increase(self._last.get(key, 0), value)
                self._last[key] = value
        return self._sum if self._last else None


def increase(before: float, after: float) -> float:
    """Return a counter's increase between two readings. One that fell was reset and counts from 0."""
    return after - before if after >= before else after


def watts(before_uj: float, after_uj: float, range_uj: float | None, elapsed_s: float) -> float | None:
    """Return the mean power between two readings of an energy counter that wraps at `range_uj`.

    Returns None if the counter may have wrapped more than once, or was reset.
    """
    if elapsed_s <= 0 or min(before_uj, after_uj) < 0:
        return None
    increase_uj = after_uj - before_uj
    if range_uj is None or range_uj <= 0 or max(before_uj, after_uj) > range_uj:
        if increase_uj < 0:
            return None
    elif elapsed_s * WATTS_MAX * 1e6 >= range_uj:
        return None
    elif increase_uj < 0:
        increase_uj += range_uj
    power_w = increase_uj / 1e6 / elapsed_s
    return power_w if power_w <= WATTS_MAX else None
