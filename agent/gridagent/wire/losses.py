"""Notice when a loss goes wrong, and tell since when. Pure.

Each rank follows its own loss with this rule, and the controller the median of a job's ranks.
"""

import math
from collections import deque
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from gridagent.wire.protection import BASELINE_STEPS, SPIKE_STEPS, BadLoss

#: The standard deviation of a normal distribution, in mean deviations.
_STANDARD_DEVIATION = 1.25
#: Momentum spreads a bad update over many steps. So the usual loss is learnt this many steps late.
_RISE_STEPS, _QUICK_RISE_STEPS = 40, 5
#: One odd batch is normal.
_BAD_STEPS_MIN = 2
#: After this many losses that are not finite, the weights are looked at.
_NAN_STEPS = 3
#: A high loss becomes the usual one no sooner than this.
_NEW_LEVEL_S = 120.0
#: A rollback of up to this many steps finds the losses from before its snapshot.
_HISTORY_STEPS = 4096


class SpikeLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a loss has left its usual range."""

    z: float = 8.0  #: a high loss exceeds the usual one by this many standard deviations
    share: float = 0.25  #: and by this share of it
    samples: int = 4  #: a spike is reported after this many high losses
    of: int = 6  #: it is over after `of - samples` usual ones in a row
    band: int = 64  #: a loss that stays high for this many steps becomes the usual one
    band_min: int = BASELINE_STEPS  #: the usual loss is the mean of this many steps


_DEFAULT_LIMITS = SpikeLimits()


class LossWatch:
    """Follows the losses of one training run.

    Args:
        has_bad_weights: returns whether a parameter or the optimizer's state is NaN or infinite.
        position: returns where the data loader is, in words.
    """

    def __init__(
        self,
        has_bad_weights: Callable[[], bool] = bool,
        position: Callable[[], str] = str,
        limits: SpikeLimits = _DEFAULT_LIMITS,
    ) -> None:
        self._limits = limits
        self._has_bad_weights = has_bad_weights
        self._position = position
        self._history: deque[tuple[int, float]] = deque(maxlen=_HISTORY_STEPS)  #: steps with usual losses
        self._good_step = -1
        self._usual = _Level(self._limits)
        self._spell: BadLoss | None = None
        self._last_spell: BadLoss | None = None  #: it has ended, but may have begun a slow rise
        self._bad_steps = 0
        self._good_steps = 0
        self._nan_steps = 0

    @property
    def bad_loss(self) -> BadLoss | None:
        """What is wrong with the loss now."""
        if self._spell and (self._spell.is_nan or self._bad_steps >= _BAD_STEPS_MIN):
            return self._spell
        return None

    @property
    def is_spike(self) -> bool:
        """Whether the loss has been bad for long enough to report that."""
        return self._spell is not None and self._bad_steps >= self._limits.samples

    @property
    def usual_loss(self) -> float:
        return self._usual.mean

    def take(self, step: int, loss: float, now_unix_s: float) -> None:
        """Note the loss of a finished step."""
        is_in_spike = self._spell is not None and self._bad_steps >= _BAD_STEPS_MIN
        if math.isfinite(loss) and loss <= self._usual.above(0.5 if is_in_spike else 1.0):
            self._take_good(step, loss)
        elif self._good_step >= 0:  # else the script has never had a good step to go back to
            self._take_bad(step, loss, now_unix_s)

    def go_back(self, step: int) -> None:
        """Forget the steps from `step` on, which the rank will compute again."""
        while self._history and self._history[-1][0] >= step:
            self._history.pop()
        self._good_step = step - 1
        self._usual = _Level(self._limits)
        for _, loss in list(self._history)[-4 * _RISE_STEPS :]:
            self._usual.add(loss)
        self._spell = None
        self._last_spell = None

    def _take_good(self, step: int, loss: float) -> None:
        if self._spell:
            self._good_steps += 1
            self._nan_steps = 0
            ending_steps = self._limits.of - self._limits.samples
            if self._bad_steps >= _BAD_STEPS_MIN and self._good_steps < ending_steps:
                return
            self._last_spell = self._spell
            self._spell = None
        self._good_step = step
        self._history.append((step, loss))
        self._usual.add(loss)

    def _take_bad(self, step: int, loss: float, now_unix_s: float) -> None:
        spell = self._spell or self._begin_spell(step, loss, now_unix_s)
        self._good_steps = 0
        self._bad_steps += 1
        if not math.isfinite(loss):
            self._nan_steps += 1
            spell = replace(spell, is_nan=True)
        # A gradient scaler drops such steps by itself, and the weights stay sound.
        if self._is_due_to_look(spell) and self._has_bad_weights():
            spell = replace(spell, has_bad_weights=True, is_lasting=True)
        if self._bad_steps >= SPIKE_STEPS:
            spell = replace(spell, is_lasting=True)
        self._spell = spell
        is_old = self._bad_steps >= self._limits.band and now_unix_s - spell.since_unix_s > _NEW_LEVEL_S
        if is_old and math.isfinite(loss):
            self._history.clear()
            self.go_back(step + 1)

    def _is_due_to_look(self, spell: BadLoss) -> bool:
        return not spell.has_bad_weights and self._nan_steps % SPIKE_STEPS == _NAN_STEPS

    def _begin_spell(self, step: int, loss: float, now_unix_s: float) -> BadLoss:
        self._bad_steps = 0
        self._nan_steps = 0
        limit = self._usual.above(1.0)
        spell = BadLoss(
            step=step,
            good_step=self._good_step,
            since_unix_s=now_unix_s,
            limit=limit if math.isfinite(limit) else None,
            position=self._position(),
        )
        if not (math.isfinite(loss) and self._history):
            return spell
        has_risen = self._history[-1][1] > self._usual.above(0.25)
        reach_steps = _RISE_STEPS if has_risen else _QUICK_RISE_STEPS
        rise_step = self._history[-min(reach_steps, len(self._history))][0]
        if self._last_spell and self._last_spell.step >= rise_step:  # an odd batch has set it off
            return replace(self._last_spell, since_unix_s=now_unix_s, is_nan=False, is_lasting=False)
        return replace(spell, good_step=rise_step, is_slow=True) if has_risen else spell


class _Level:
    """The mean of `band_min` losses from up to `_RISE_STEPS` ago, and how much they vary."""

    def __init__(self, limits: SpikeLimits) -> None:
        self._limits = limits
        self._waiting: deque[float] = deque()
        self._count = 0
        self.mean = 0.0
        self._deviation = 0.0
        self._margin = math.inf

    def above(self, share: float) -> float:
        """Return the loss at this share of the way from the usual one to a high one."""
        return self.mean + share * self._margin

    def add(self, loss: float) -> None:
        self._waiting.append(loss)
        if self._count < self._limits.band_min or len(self._waiting) > _RISE_STEPS:
            self._learn(self._waiting.popleft())

    def _learn(self, loss: float) -> None:
        self._count += 1
        weight = 1 / min(self._count, max(1, self._limits.band_min))
        rise = loss - self.mean
        self.mean += weight * rise
        if self._count > 1:
            self._deviation += weight * (abs(rise) - self._deviation)
        # A constant, such as the zero of a pipeline's first stage, says nothing about training.
        if self._count >= self._limits.band_min and self._deviation:
            spread = _STANDARD_DEVIATION * self._deviation
            self._margin = max(self._limits.z * spread, self._limits.share * abs(self.mean))
