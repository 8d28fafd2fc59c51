"""The deadline of a running operation, which its progress extends: see `wire/deadlines.py`."""

import asyncio
from contextvars import ContextVar

from gridagent.wire import allowed_s

#: Extra time after the deadline, so that an effect can report its own, more specific timeout.
GRACE_S = 5.0
_TEXT_MAX = 120


class OpProgress:
    """The status text and the deadline of one operation. Its effect runs under `timeout`."""

    def __init__(self, deadline_s: float) -> None:
        self.text = ""
        self.allowed_s = self._deadline_s = deadline_s
        self.timeout = asyncio.timeout(deadline_s + GRACE_S)
        self._loop = asyncio.get_running_loop()  #: on whose clock `timeout` runs
        self._began_s = self._loop.time()

    @property
    def left_s(self) -> float:
        return self._began_s + self.allowed_s - self._loop.time()

    def advanced(self, text: str) -> None:
        """Note how far the operation has come."""
        if not self.timeout.expired():
            self.text = "".join(filter(str.isprintable, text[:_TEXT_MAX]))
            self.allowed_s = allowed_s(self._deadline_s, self._loop.time() - self._began_s)
            self.timeout.reschedule(self._loop.time() + self.left_s + GRACE_S)


#: Of the operation that this task runs, if its caller lets progress extend it.
EXTENDING: ContextVar[OpProgress | None] = ContextVar("extending", default=None)
