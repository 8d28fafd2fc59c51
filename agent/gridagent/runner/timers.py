"""How long a runner has waited, without the time in which Slurm has suspended the whole job."""

import time


class Timers:
    """Adds up the ticks of a runner's loop.

    Args:
        tick_s_max: The most that one tick counts. In a longer one, this process itself was suspended.
    """

    def __init__(self, tick_s_max: float) -> None:
        self._tick_s_max = tick_s_max
        self._tick_s = 0.0
        self._ticked_at_s = 0.0
        self.in_state_s = 0.0
        self.alone_s = 0.0  #: for how long no peer has answered
        self._suspended_s = 0.0  #: for how long the runner has kept its rank suspended

    def start(self) -> None:
        self._ticked_at_s = time.monotonic()

    def tick(self) -> None:
        now_s = time.monotonic()
        self._tick_s = min(now_s - self._ticked_at_s, self._tick_s_max)
        self._ticked_at_s = now_s
        self.in_state_s += self._tick_s

    def count_alone(self, is_alone: bool) -> None:
        self.alone_s = self.alone_s + self._tick_s if is_alone else 0.0

    def count_suspended(self, is_suspended: bool) -> None:
        self._suspended_s = self._suspended_s + self._tick_s if is_suspended else 0.0

    def on_new_state(self) -> None:
        self.in_state_s = 0.0
        self._suspended_s = 0.0

    def waited_s(self, state: str) -> float:
        """Return for how long a runner in `state` has been waiting for a restart."""
        if state == "idle":
            return self.alone_s
        if state == "running":
            return self._suspended_s
        return self.in_state_s
