"""Arming: a console is read-only until the operator arms it for some minutes."""

from collections.abc import Callable

from gridctl.errors import Refused, UsageError

MINUTES = 10
MINUTES_MAX = 60


class Arming:
    """The arming timer. `clock` returns seconds; `why_not`, why this console may never act, or ""."""

    def __init__(self, clock: Callable[[], float], why_not: Callable[[], str]) -> None:
        self._clock, self._why_not = clock, why_not
        self._until_s = float("-inf")

    def arm(self, minutes: int = MINUTES) -> None:
        """Arm the console. Raises `Refused` if it may not act, `UsageError` for an invalid duration."""
        if not 1 <= minutes <= MINUTES_MAX:
            raise UsageError(f"cannot arm for {minutes} minutes: choose 1 to {MINUTES_MAX}")
        if why := self._why_not():
            raise Refused("read-only", why)
        self._until_s = self._clock() + 60.0 * minutes

    def disarm(self) -> None:
        """Make the console read-only again."""
        self._until_s = float("-inf")

    @property
    def left_s(self) -> float:
        """Return the seconds until the arming expires; 0 if read-only."""
        return max(0.0, self._until_s - self._clock())
