"""Receive the controller's updates in a thread, because the controller may be slow, hung or gone."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from textual.app import App
from textual.message import Message

from gridctl.errors import GridctlError, JobEnded
from gridctl.model.display.live import Live

T = TypeVar("T")

#: Delay before reconnecting to a lost controller.
RECONNECT_S = 2.0
#: Within this time after a key, another one is likely.
TYPING_S = 0.2


@dataclass
class Received(Message):
    """One update from the feed."""

    feed: "Feed"
    line: Live


@dataclass
class Lost(Message):
    """Updates have stopped, for the reason `why`. What is shown is stale from now on."""

    feed: "Feed"
    why: str
    has_job_ended: bool = False  #: Nothing is broken: the controller was a launched job's own.


class KeyPriority:
    """Gives keys priority over updates.

    While the user types, an update waits until the next key has been painted. That leaves it the most time:
    an update of 10,000 nodes takes a key's whole latency budget.
    """

    def __init__(self) -> None:
        self._pressed_s = float("-inf")
        self._painted = threading.Event()

    def pressed(self) -> None:
        """Record a key press."""
        self._pressed_s = time.monotonic()

    def painted(self) -> None:
        """Record that the screen was repainted."""
        self._painted.set()

    def wait(self) -> None:
        """Wait for the next repaint, until at most `TYPING_S` after the last key."""
        self._painted.clear()
        self._painted.wait(max(0.0, self._pressed_s + TYPING_S - time.monotonic()))


class Feed:
    """Posts the updates that `listen` yields, and calls it again when it ends or raises `GridctlError`."""

    def __init__(
        self, app: App[None], listen: Callable[[], Iterator[Live]], key_priority: KeyPriority | None = None
    ) -> None:
        self._app, self._listen, self._key_priority = app, listen, key_priority
        self._stopped = threading.Event()
        # A daemon, so that a hung controller does not block exit.
        self._thread = threading.Thread(target=self._follow, name="feed", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def end(self) -> None:
        """Stop posting updates."""
        self._stopped.set()

    def _follow(self) -> None:
        while not self._stopped.is_set():
            lost = Lost(self, "the controller has stopped")
            try:
                for line in self._listen():
                    if self._key_priority:
                        self._key_priority.wait()
                    if self._stopped.is_set():
                        return
                    self._app.post_message(Received(self, line))
            except GridctlError as error:
                lost = Lost(self, str(error), isinstance(error, JobEnded))
            if not self._stopped.is_set():
                self._app.post_message(lost)
            self._stopped.wait(RECONNECT_S)


def in_thread(
    app: App[None], call: Callable[[], T], then: Callable[[T], None], on_error: Callable[[GridctlError], None]
) -> None:
    """Run `call` in a thread. If the app still runs, it calls `then` with the result, or `on_error`."""

    def work() -> None:
        callback: Callable[[], None]
        try:
            callback = partial(then, call())
        except GridctlError as error:
            callback = partial(on_error, error)
        with contextlib.suppress(RuntimeError):
            app.call_later(callback)

    # A daemon, so that an action that takes minutes does not block exit; the controller continues it.
    threading.Thread(target=work, name="ask", daemon=True).start()
