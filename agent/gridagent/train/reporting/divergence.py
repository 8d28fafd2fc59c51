"""Find out whether a rank's weights have become NaN, whatever its script logs as the loss."""

import math
import time
from collections.abc import Callable

from gridagent.train.rank.inventory import RankState
from gridagent.train.transport.partial import diverged_entry

#: A gradient scaler drops single steps by itself. After so many bad losses in a row, a look is worthwhile.
_BAD_STEPS = 3
#: Without a finite loss to go by, the weights are looked at this often, in at most this share of the time.
_LOOK_S, _LOOK_SHARE = 10.0, 0.002


def nan_parameter(state: RankState) -> str:
    """Return the name of a parameter that is NaN or infinite; "" if none is, or they cannot be read."""
    try:
        return diverged_entry(one for one in state.inventory(loaders=False) if one.category == "parameters")
    except Exception:  # from a registered object's own code, or the script has taken its model apart
        return ""


class WeightWatch:
    """Looks at the weights when the loss gives cause or is missing, and once more at the end of the run.

    Args:
        find: returns the name of a parameter that is not finite, or "".
    """

    def __init__(self, find: Callable[[], str], clock: Callable[[], float] = time.monotonic) -> None:
        self._find = find
        self._clock = clock
        self._bad_steps = 0  #: since the last finite loss
        self._bad_since = 0  #: the first of them
        self._next_step = 0
        self._due_s = clock() + _LOOK_S
        self.diverged = ""  #: as in `Protection`

    def step_ended(self, step: int, loss: float | None) -> bool:
        """Note a step's loss, and return whether `diverged` has changed."""
        has_gone_back = step < self._next_step
        self._next_step = step + 1
        is_finite = loss is not None and math.isfinite(loss)
        has_recovered = has_gone_back or (is_finite and self._bad_steps > 0)
        if has_recovered:
            self._bad_steps = 0
        if loss is not None and not is_finite:
            self._bad_since = self._bad_since if self._bad_steps else step
            self._bad_steps += 1
        is_due = (self.diverged or not is_finite) and self._clock() > self._due_s
        has_cause = has_recovered if self.diverged else self._bad_steps == _BAD_STEPS and loss is not None
        return bool(is_due or has_cause) and self.look()

    def look(self) -> bool:
        """Look at the weights now, and return whether `diverged` has changed."""
        began_s = self._clock()
        name = self._find()
        self._due_s = self._clock() + max(_LOOK_S, (self._clock() - began_s) / _LOOK_SHARE)
        if bool(name) == bool(self.diverged):
            return False
        when = f", and the loss since step {self._bad_since}" if self._bad_steps else ""
        self.diverged = name and f"its weights are NaN or infinite ({name}){when}"
        return True
