"""Follow the script's own saves with gridctl's, so that a recovery need not go back behind them. Pure.

Going back would repeat a save. That may rotate newer checkpoints away, or remove a file that is gone.
"""

#: Following a save may cost what the script has paused for it, and this share of the training time.
_SHARE = 0.01
#: A snapshot this cheap may follow every save,
_NEGLIGIBLE_COST_S = 0.25
#: unless it takes more than this share of the training time. Only a tiny job saves so often.
_NEGLIGIBLE_SHARE_MAX = 0.1


class OwnSaves:
    """What the script has saved since gridctl's last snapshot, or since its last checkpoint."""

    def __init__(self) -> None:
        self.is_behind = False
        self._paused_s = 0.0
        self._pause_s = 0.0  #: the part of that which lies before `_step` ends
        self._caught_up_s: float | None = None
        self._step = 0  #: the steps that were done at the last save
        self._every_steps = 0

    def note(self, step: int, paused_s: float) -> None:
        """Count a save after so many steps, for which the script has paused so long since that boundary."""
        if step != self._step:
            self._every_steps = max(0, step - self._step)
            self._pause_s = 0.0
        self._paused_s += paused_s - self._pause_s
        self._pause_s = paused_s
        self._step = step
        self.is_behind = True

    def note_caught_up(self, now_s: float) -> None:
        """Count a snapshot or checkpoint of gridctl's."""
        was_behind = self.is_behind
        self.is_behind = False
        self._paused_s = self._pause_s = 0.0
        if was_behind:  # one that was due anyway has cost nothing more
            self._caught_up_s = now_s

    def is_due(self, cost_s: float, now_s: float) -> bool:
        """Return whether to catch up now. A script that often saves a small part must not be slowed much."""
        if self._caught_up_s is None:
            return self.is_behind
        trained_s = now_s - self._caught_up_s
        negligible_s = min(_NEGLIGIBLE_COST_S, _NEGLIGIBLE_SHARE_MAX * trained_s)
        allowed_s = self._paused_s + _SHARE * trained_s + negligible_s
        return self.is_behind and cost_s <= allowed_s

    def boundary_after_next(self, step: int) -> int | None:
        """Return the first boundary after the next save, if that keeps the interval of the last two."""
        expected = self._step + self._every_steps + 1
        return expected if self._every_steps and expected > step else None
