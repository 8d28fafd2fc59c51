"""A console begins read-only: somebody arms it, for so many minutes."""

from collections.abc import Callable

from gridctl.errors import Refused, UsageError

MINUTES = 10
MINUTES_MAX = 60


class Arming:
    """`clock` gives seconds. `why_not`: why this console may never act, "": it may."""

    def __init__(self, clock: Callable[[], float], why_not: Callable[[], str]) -> None:
        self._clock, self._why_not = clock, why_not
        self._until_s = float("-inf")

    def arm(self, minutes: int = MINUTES) -> None:
        """Raises `Refused` where nothing may be done, `UsageError` for a time that is none."""
        if not 1 <= minutes <= MINUTES_MAX:
            raise UsageError(f"armed for {minutes} minutes: 1 to {MINUTES_MAX} can be")
        if why := self._why_not():
            raise Refused("read-only", why)
        self._until_s = self._clock() + 60.0 * minutes

    def disarm(self) -> None:
        """Read-only again."""
        self._until_s = float("-inf")

    @property
    def left_s(self) -> float:
        """0: read-only."""
        return max(0.0, self._until_s - self._clock())
