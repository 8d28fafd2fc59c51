"""What the controller tells, from a thread of its own into the app: it may be slow, hang or be gone."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

from textual.app import App
from textual.message import Message

from gridctl.errors import GridctlError
from gridctl.model.live import Live

T = TypeVar("T")

#: So long after the controller was lost it is asked again.
AGAIN_S = 2.0
#: So long after a key another one is likely to come.
TYPING_S = 0.2


class Told(Message):
    """One line."""

    def __init__(self, feed: "Feed", line: Live) -> None:
        super().__init__()
        self.feed, self.line = feed, line


class Lost(Message):
    """No more is told for now; `why` says why. What is shown is stale from here on."""

    def __init__(self, feed: "Feed", why: str) -> None:
        super().__init__()
        self.feed, self.why = feed, why


class Lull:
    """Keys go first. While somebody types, a line waits until the next key is answered: then there is most
    time for it, and a line of 10,000 nodes takes as long as a key may."""

    def __init__(self) -> None:
        self._pressed_s = float("-inf")
        self._painted = threading.Event()

    def pressed(self) -> None:
        """A key has come."""
        self._pressed_s = time.monotonic()

    def painted(self) -> None:
        """The screen is another one."""
        self._painted.set()

    def wait(self) -> None:
        """For `TYPING_S` at most."""
        self._painted.clear()
        self._painted.wait(max(0.0, self._pressed_s + TYPING_S - time.monotonic()))


class Feed:
    """`listen` gives lines until there are no more, or raises `GridctlError`; then it is called again."""

    def __init__(
        self, app: App[None], listen: Callable[[], Iterator[Live]], lull: Lull | None = None
    ) -> None:
        self._app, self._listen, self._lull = app, listen, lull
        self._over = threading.Event()
        # A daemon: a controller that hangs does not keep the terminal.
        self._thread = threading.Thread(target=self._follow, name="feed", daemon=True)

    def start(self) -> None:
        """Begins."""
        self._thread.start()

    def end(self) -> None:
        """Tells nothing any more."""
        self._over.set()

    def _follow(self) -> None:
        while not self._over.is_set():
            why = "the controller has ended"
            try:
                for line in self._listen():
                    if self._lull:
                        self._lull.wait()
                    if self._over.is_set():
                        return
                    self._app.post_message(Told(self, line))
            except GridctlError as error:
                why = str(error)
            if not self._over.is_set():
                self._app.post_message(Lost(self, why))
            self._over.wait(AGAIN_S)


def in_thread(
    app: App[None], call: Callable[[], T], then: Callable[[T], None], no: Callable[[GridctlError], None]
) -> None:
    """In the app `then` gets what `call` returns, or `no` what it raises; nobody, once the app has ended."""

    def work() -> None:
        told: Callable[[], None]
        try:
            told = partial(then, call())
        except GridctlError as error:
            told = partial(no, error)
        with contextlib.suppress(RuntimeError):
            app.call_later(told)

    # A daemon: an act that takes minutes does not keep the terminal; the controller goes on with it.
    threading.Thread(target=work, name="ask", daemon=True).start()
