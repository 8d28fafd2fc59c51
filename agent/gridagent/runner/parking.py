"""When a runner without a rank starts a spare."""

import signal
import time

from gridagent.common.local.environment import EXIT_LEFT
from gridagent.node.exits.process import shell_status

#: No more spares are parked after this many consecutive failures.
FAILURES_MAX = 3
_PAUSE_S = 1.0
#: A spare uses up the warm process, so a failed runner first waits this long for a restart.
_AFTER_FAILURE_S = 5.0
#: The agent ends a spare with SIGKILL.
_NORMAL_EXITS = (0, EXIT_LEFT, 128 + signal.SIGKILL)


class Parking:
    """Paces a runner's attempts to park a spare, and gives up on spares that keep failing."""

    def __init__(self) -> None:
        self.is_useful = False  #: the job can take a rank live
        self._failures = 0  #: spares that have failed in a row
        self._due_s = 0.0

    @property
    def has_given_up(self) -> bool:
        return self._failures >= FAILURES_MAX

    def begin_attempt(self) -> bool:
        """Return whether an attempt is due. If so, the next one is due after a pause."""
        if time.monotonic() < self._due_s:
            return False
        self._due_s = time.monotonic() + _PAUSE_S
        return True

    def skip_pause(self) -> None:
        self._due_s = 0.0

    def on_spare_exit(self, status: int) -> None:
        if shell_status(status) not in _NORMAL_EXITS:
            self._failures += 1

    def on_rank_running(self) -> None:
        self._failures = 0

    def on_rank_failure(self) -> None:
        self._failures = 0
        self._due_s = time.monotonic() + _AFTER_FAILURE_S
