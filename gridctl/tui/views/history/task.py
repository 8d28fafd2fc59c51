"""Work on the history that runs beside the console and can be cancelled."""

import contextlib
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from gridctl.control.hosted.caller import Caller
from gridctl.errors import GridctlError
from gridctl.tui.views.base import View

T = TypeVar("T")

_CLEAN_UP_S = 2.0


class Task:
    """One piece of work at a time: a new one cancels the last, whose outcome is never reported."""

    def __init__(self, view: View, failed: Callable[[str], None]) -> None:
        self._view, self._failed = view, failed
        self._caller: Caller | None = None
        self._thread: threading.Thread | None = None
        self._started_s = 0.0
        self.warnings: list[str] = []  #: of the last finished work

    @property
    def running(self) -> bool:
        """Return whether an outcome is awaited."""
        return self._caller is not None

    @property
    def elapsed_s(self) -> float:
        """Return the time since the last start."""
        return time.monotonic() - self._started_s

    def start(self, work: Callable[[Caller], T], then: Callable[[T], None]) -> None:
        """Run `work` in a thread, and pass its result to `then` in the console's own."""
        self.cancel()
        app, home = self._view.app, self._view.console.preferences.home
        if home is None:
            self._failed("this console has no history to read")
            return
        caller = self._caller = Caller(home)
        self._started_s = time.monotonic()

        def finish(report: Callable[[], None]) -> None:
            if caller is self._caller and app.is_running:
                self._caller, self.warnings = None, caller.warnings
                report()

        def run() -> None:
            try:
                report = partial(then, work(caller))
            except Exception as error:  # or the view would wait forever
                text = str(error) if isinstance(error, GridctlError) else f"{type(error).__name__}: {error}"
                report = partial(self._failed, "\n".join([text, *getattr(error, "__notes__", ())]))
            with contextlib.suppress(RuntimeError):
                app.call_later(finish, report)

        self._thread = threading.Thread(target=run, name="history", daemon=True)
        self._thread.start()

    def cancel(self) -> bool:
        """End the work; return whether there was any."""
        caller, self._caller = self._caller, None
        if caller:
            caller.cancelled.set()
        return caller is not None

    def wait(self) -> None:
        """Give cancelled work time to remove its unfinished files."""
        if self._thread:
            self._thread.join(_CLEAN_UP_S)
