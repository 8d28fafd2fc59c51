"""How long a runner has waited, without the time in which Slurm has suspended the whole job."""

from gridagent.job.ports import Clock


class Timers:
    """Adds up the ticks of a runner's loop.

    Args:
        clock: Measures the ticks.
        tick_s_max: The most that one tick counts. In a longer one, this process itself was suspended.
    """

    def __init__(self, clock: Clock, tick_s_max: float) -> None:
        self._clock = clock
        self._tick_s_max = tick_s_max
        self._tick_s = 0.0
        self._ticked_at_s = 0.0
        self.in_state_s = 0.0
        self.alone_s = 0.0  #: for how long no peer has answered
        self.suspended_s = 0.0  #: for how long the runner has kept its rank suspended

    def start(self) -> None:
        self._ticked_at_s = self._clock.monotonic_s()

    def tick(self) -> None:
        now_s = self._clock.monotonic_s()
        self._tick_s = min(now_s - self._ticked_at_s, self._tick_s_max)
        self._ticked_at_s = now_s
        self.in_state_s += self._tick_s

    def count_alone(self, is_alone: bool) -> None:
        self.alone_s = self.alone_s + self._tick_s if is_alone else 0.0

    def count_suspended(self, is_suspended: bool) -> None:
        self.suspended_s = self.suspended_s + self._tick_s if is_suspended else 0.0

    def on_new_state(self) -> None:
        self.in_state_s = 0.0
        self.suspended_s = 0.0
