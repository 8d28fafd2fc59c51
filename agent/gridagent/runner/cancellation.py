"""The signals with which a launcher or scheduler ends a runner."""

import signal
from collections.abc import Callable, Mapping

from gridagent.job.ports import Clock
from gridagent.job.view import Cancel
from gridagent.node.exits import notes
from gridagent.wire.runner import ENDING_SIGNALS, LAUNCHED

TERMINATING_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


def ending_signals(environ: Mapping[str, str]) -> tuple[int, ...]:
    """Return `TERMINATING_SIGNALS`, and those that the user has added with `gridctl launch`."""
    names = environ.get(ENDING_SIGNALS, "").split(",") if LAUNCHED in environ else []
    return (*TERMINATING_SIGNALS, *filter(None, map(signal.Signals.__members__.get, names)))


class Cancellation:
    """The terminating signals that a runner has received.

    `record` runs in a signal handler, between any two statements of the main thread, so it takes no lock.

    Args:
        clock: Dates the signals.
        resumes_within_s: For so long after a signal, an exit is taken for its result, after which the job
            can resume. 0 for a job without --auto-resume.
    """

    def __init__(self, clock: Clock, resumes_within_s: float) -> None:
        self._clock = clock
        self._resumes_within_s = resumes_within_s
        self.last_signal = 0
        self.signal_count = 0
        self.note: notes.Note | None = None  #: of the first signal that asked the job to end
        self._asked_at_count = 0
        self._is_in_grace_time = False

    @property
    def is_requested(self) -> bool:
        return bool(self.last_signal)

    def record(self, number: int) -> None:
        if number in notes.STOP_SIGNALS:
            self.note = self.note or notes.Note("stop", self._clock.unix_s(), status=-number)
        self.last_signal = number
        self.signal_count += 1

    def view(
        self,
        *,
        has_rank: bool,
        is_unfinished: bool = False,
        rank_status: int | None = None,
        is_preempted: Callable[[], bool] = bool,
    ) -> Cancel | None:
        """Return the `Cancel` with these fields; None without a signal.

        `is_preempted` may take a second, so it is called only once for each signal.
        """
        if not self.is_requested:
            return None
        if self._asked_at_count != self.signal_count:
            self._asked_at_count = self.signal_count
            self._is_in_grace_time = not has_rank and is_preempted()
        age_s = self._clock.unix_s() - self.note.t_unix_s if self.note else None
        return Cancel(
            signal=self.last_signal,
            has_rank=has_rank and not self._is_in_grace_time,
            is_unfinished=is_unfinished,
            rank_status=rank_status,
            resumes=age_s is not None and max(0.0, age_s) < self._resumes_within_s,
            is_in_grace_time=self._is_in_grace_time,
        )
