"""The signals with which a launcher or scheduler ends a runner, a slot or a supervisor."""

import signal
from collections.abc import Mapping

from gridagent.node.exits import notes
from gridagent.wire.runner import ENDING_SIGNALS, LAUNCHED

TERMINATING_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


def ending_signals(environ: Mapping[str, str]) -> tuple[int, ...]:
    """Return `TERMINATING_SIGNALS`, and those that the user has added with `gridctl launch`."""
    names = environ.get(ENDING_SIGNALS, "").split(",") if LAUNCHED in environ else []
    return (*TERMINATING_SIGNALS, *filter(None, map(signal.Signals.__members__.get, names)))


class Cancellation:
    """The terminating signals that a process has received, and how its rank exited after them.

    `record` runs in a signal handler, between any two statements of the main thread, so it takes no lock.
    """

    def __init__(self) -> None:
        self.last_signal = 0
        self.signal_count = 0
        self.note: notes.Note | None = None  #: of the first signal that asked the job to end
        self.rank_status: int | None = None

    @property
    def is_requested(self) -> bool:
        return bool(self.last_signal)

    def record(self, number: int) -> None:
        self.note = self.note or notes.stop_note(number)
        self.last_signal = number
        self.signal_count += 1

    def exit_status(self, *, has_unfinished_rank: bool) -> int:
        """Return the status for the launcher. A negative one is a signal's number."""
        if self.rank_status is not None:
            return self.rank_status
        return -self.last_signal if has_unfinished_rank else 0
