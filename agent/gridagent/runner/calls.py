"""Work that other threads hand to the runner's main thread, which sleeps until there is something to do."""

import contextlib
import os
import select
import signal
from collections import deque
from collections.abc import Callable

from gridagent.runner.reports import Inbox


class Calls:
    """A queue of functions for the main thread to run. Any thread may `put` one."""

    def __init__(self) -> None:
        self._waiting: deque[Callable[[], None]] = deque()
        self._reader, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def wake_on_signals(self) -> None:
        """Make every caught signal end the wait in `run_next`, including the SIGCHLD of a child's exit."""
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)

    def put(self, call: Callable[[], None]) -> None:
        self._waiting.append(call)
        with contextlib.suppress(BlockingIOError):
            os.write(self._writer, b"\0")

    def run_next(self, timeout_s: float, inbox: Inbox | None) -> None:
        """Run one call. Without any, first wait for one, for a signal, or for a report in `inbox`."""
        if not self._waiting:
            news = select.poll()
            news.register(self._reader, select.POLLIN)
            if inbox:
                news.register(inbox, select.POLLIN)
            if any(descriptor == self._reader for descriptor, _ in news.poll(1e3 * timeout_s)):
                os.read(self._reader, 1 << 16)
        if self._waiting:
            self._waiting.popleft()()
