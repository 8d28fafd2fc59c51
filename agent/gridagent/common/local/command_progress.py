"""The progress of a command in a training process, which extends its deadline: see `wire/deadlines.py`."""

import threading
import time
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path

from gridagent import wire

_POLL_S = 0.1
#: Reads are counted in such units, so that a script that only polls a file does not seem to advance.
_READ_UNIT_BYTES = 16_000_000


class CommandProgress:
    """Of one command. It is extended only if the controller and the agent both wait longer too."""

    def __init__(self, command: wire.Command | None = None) -> None:
        self.extends = bool(command and command.extends)
        self.deadline_s = command.deadline_s if command else 0.0
        self._began_s, self._advanced_s = time.monotonic(), 0.0
        self._gauge: tuple[Callable[[], str], str] | None = None  #: and its last reading

    def watch(self, gauge: Callable[[], str]) -> None:
        """Count each change of the gauge's text as progress. Another thread reads it: it must not block."""
        if self.extends:
            self._gauge = gauge, gauge()

    def news(self) -> str:
        """Return the gauge's text if it has changed since the last call, or ""."""
        if self._gauge is None:
            return ""
        gauge, before = self._gauge
        if (text := gauge()) == before:
            return ""
        self._gauge, self._advanced_s = (gauge, text), time.monotonic() - self._began_s
        return text

    def left_s(self, deadline_s: float) -> float:
        """Return what is left of a deadline that began with the command; negative once it has passed."""
        return self._began_s + wire.allowed_s(deadline_s, self._advanced_s) - time.monotonic()

    def wait(self, event: threading.Event, deadline_s: float) -> bool:
        """Return whether the event was set before that deadline."""
        while not event.wait(_POLL_S) and self.left_s(deadline_s) > 0:
            pass
        return event.is_set()


CURRENT: ContextVar[CommandProgress] = ContextVar("command_progress")


def current() -> CommandProgress:
    """Return that of the command which this thread runs; outside of one, deadlines begin now."""
    return CURRENT.get(None) or CommandProgress()


def moved(count_bytes: int) -> str:
    """Return a gauge's text for a transfer."""
    return f"{count_bytes / 1e6:,.1f} MB moved"


def files_read() -> str:
    """Return a gauge's text for what this process has read, through calls or through mapped files."""
    try:
        counts = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
        units = max(int(counts["rchar"]), int(counts["read_bytes"])) // _READ_UNIT_BYTES
    except (OSError, KeyError, ValueError):
        return "reads unknown"
    return f"{units * _READ_UNIT_BYTES / 1e6:,.0f} MB read"
