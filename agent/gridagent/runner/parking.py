"""When a runner without a rank starts a spare."""

from gridagent.job.ports import Clock
from gridagent.job.status import EXIT_KILLED, EXIT_LEFT, shell_status

#: No more spares are parked after this many consecutive failures.
FAILURES_MAX = 3
_PAUSE_S = 1.0
#: A spare uses up the warm process, so a failed runner first waits this long for a restart.
_AFTER_FAILURE_S = 5.0
#: The agent ends a spare with SIGKILL.
_NORMAL_EXITS = (0, EXIT_LEFT, EXIT_KILLED)


class Parking:
    """Paces a runner's attempts to park a spare, and gives up on spares that keep failing."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.failures = 0  #: spares that have failed in a row
        self._due_s = 0.0

    @property
    def has_given_up(self) -> bool:
        return self.failures >= FAILURES_MAX

    def begin_attempt(self) -> bool:
        """Return whether an attempt is due. If so, the next one is due after a pause."""
        if self.has_given_up or self._clock.monotonic_s() < self._due_s:
            return False
        self._due_s = self._clock.monotonic_s() + _PAUSE_S
        return True

    def skip_pause(self) -> None:
        self._due_s = 0.0

    def give_up(self) -> None:
        self.failures = FAILURES_MAX

    def on_spare_exit(self, status: int) -> bool:
        """Count a spare's exit, and return whether it was a failure."""
        has_failed = shell_status(status) not in _NORMAL_EXITS
        if has_failed:
            self.failures += 1
        return has_failed

    def on_rank_running(self) -> None:
        self.failures = 0

    def wait_for_restart(self) -> None:
        """Call it when a rank has failed that may be restarted."""
        self.failures = 0
        self._due_s = self._clock.monotonic_s() + _AFTER_FAILURE_S
