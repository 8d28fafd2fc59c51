"""Keep an advised interval from following the noise of its measurements. Pure.

Each change is a run, and the journal never drops one. So a job on busy nodes would fill its folder with them.
"""

from msgspec.structs import replace

from gridagent.wire import Cadence, Schedule
from gridctl.model.recovery.protection import Setting

#: So many changes are made at once, since a job's first measurements are poor.
_PROMPT_CHANGES = 3
#: A lasting change of the costs is followed after at most so many reviews.
_REVIEWS_MAX = 10


class Retuning:
    """Of one job's snapshots, or its checkpoints. The more often they have changed, the longer it waits."""

    def __init__(self) -> None:
        self._changes = 0
        self._direction = 0
        self._reviews = 0  #: that have advised this direction, in a row

    def admits(self, now: Setting | None, advised: Setting | None) -> bool:
        """Take one review, and return whether to follow it.

        Args:
            now: What all ranks have; None if some have nothing, or something else.
            advised: None if `now` is good enough.
        """
        direction = _direction(now, advised)
        self._reviews = self._reviews + 1 if direction == self._direction else 1
        self._direction = direction
        if not direction:
            return advised is not None
        if self._reviews < min(2 ** (self._changes + 1 - _PROMPT_CHANGES), _REVIEWS_MAX):
            return False
        self._changes = min(self._changes + 1, _PROMPT_CHANGES + _REVIEWS_MAX)
        self._reviews = 0
        return True


def _direction(now: Setting | None, advised: Setting | None) -> int:
    """Return 1 if the advice only lengthens the interval, -1 if it only shortens it, and else 0."""
    if isinstance(now, Cadence) and isinstance(advised, Cadence):
        if replace(advised, memory_steps=now.memory_steps) == now:
            return 1 if advised.memory_steps > now.memory_steps else -1
    elif isinstance(now, Schedule) and isinstance(advised, Schedule) and now.every_s:
        return 1 if advised.every_s > now.every_s else -1
    return 0
