"""Hold back the signals with which a scheduler gives notice, and let them take their course later."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import contextlib
import gc
import io
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from gridagent.inject.constants import END_SIGNAL
from gridagent.inject.workers import NOT_HELD, NOTICES, die_of

#: A signal often comes twice: from Slurm, and through a supervisor.
_REPEAT_S = 1.0


def has_native_handler(number: int) -> bool:
    """Return whether a handler that Python does not know of, perhaps `faulthandler`'s own, is installed."""
    with contextlib.suppress(OSError), open("/proc/self/status", "rb") as status:
        caught = next(int(line.split()[1], 16) for line in status if line.startswith(b"SigCgt:"))
        return bool(caught >> (number - 1) & 1) and not callable(signal.getsignal(number))
    return False


def flush_files() -> None:
    """Flush every file that the script has left open, before its process ends without Python's clean-up."""
    for found in gc.get_objects():
        if type(found) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(OSError, ValueError, RuntimeError):
                found.flush()


class _Handler:
    """Stands in for one handler. A framework may chain to it, or put it back later."""

    def __init__(self, signals: HeldSignals, previous: Any) -> None:
        self.previous, self._signals = previous, signals

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_installed = signal.getsignal(number) is self
        if is_installed and self._signals.holds(number):
            self._signals.post(number)
        elif callable(self.previous):
            self.previous(number, frame)
        elif is_installed:
            die_of(number)


class HeldSignals:
    """Holds back the process's stop signals.

    Args:
        despite_handler: those of the `NOTICES` that are held even if the script handles them.
    """

    def __init__(self, despite_handler: set[int]) -> None:
        self._despite_handler = despite_handler
        self._on_arrival: Callable[[int], None] = lambda _: None
        self._numbers = [number for number in NOTICES if not has_native_handler(number)]
        self._held: set[int] = set()
        self._passed_s = float("-inf")
        self._writer = -1
        self._has_wakeup = False
        for number in NOTICES:
            NOT_HELD[number] = 1

    def report_to(self, on_arrival: Callable[[int], None]) -> None:
        """`on_arrival` is called in another thread, even while the script waits in a collective."""
        self._on_arrival = on_arrival

    def hold(self) -> None:
        """Hold them from now on, also if the script has set a handler since the last call."""
        if time.monotonic() - self._passed_s < _REPEAT_S:
            return
        for number in self._numbers:
            # This runs in every step, and `signal.getsignal` raises and catches an error for each handler.
            now = _signal.getsignal(number)
            if isinstance(now, _Handler) and number in self._held:
                continue
            own = now.previous if isinstance(now, _Handler) else now
            if own == signal.SIG_DFL or (callable(own) and number in self._despite_handler):
                with contextlib.suppress(ValueError):  # the script trains outside the main thread
                    signal.signal(number, _Handler(self, own))
                    self._start()
                    self._held.add(number)
            else:
                self._held.discard(number)
            NOT_HELD[number] = number not in self._held

    def let_through(self) -> None:
        """Stop holding them, until the next `hold`."""
        for number in self._held.copy():
            NOT_HELD[number] = 1
        self._held = set()

    def holds(self, number: int) -> bool:
        return number in self._held

    def post(self, number: int) -> None:
        """A handler may take no lock: the code that it has interrupted may have it."""
        with contextlib.suppress(OSError):
            os.write(self._writer, bytes([number]))

    def is_handled(self, number: int) -> bool:
        """Return whether the script survives the signal, through a handler of its own or by ignoring it."""
        now = signal.getsignal(number)
        return (now.previous if isinstance(now, _Handler) else now) != signal.SIG_DFL

    def pass_on(self, number: int) -> None:
        """Let a signal do what it would have done. In the main thread, its handler has run on return."""
        if not self.is_handled(number):
            die_of(number)
        self._passed_s, self._held = time.monotonic(), set()  # workers stay: the handler may need a batch
        signal.pthread_kill(threading.main_thread().ident or 0, number)

    def _start(self) -> None:
        if self._writer >= 0:
            return
        reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        # Python runs a handler only between two instructions, and writes to this at once.
        theirs = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        if theirs >= 0:  # asyncio's
            signal.set_wakeup_fd(theirs)
        self._has_wakeup = theirs < 0
        signal.signal(END_SIGNAL, lambda number, _: self.post(number))
        os.register_at_fork(after_in_child=self._after_fork)
        threading.Thread(target=self._watch, args=(reader,), name="gridagent-signals", daemon=True).start()

    def _after_fork(self) -> None:
        if self._has_wakeup:
            signal.set_wakeup_fd(-1)
        self._held, self._has_wakeup = set(), False
        signal.signal(END_SIGNAL, signal.SIG_DFL)
        for number in self._numbers:
            if isinstance(now := signal.getsignal(number), _Handler):
                signal.signal(number, now.previous)

    def _watch(self, reader: int) -> None:
        has_ended = False
        while True:
            for number in os.read(reader, 64):
                if number == END_SIGNAL and not has_ended:  # it is posted twice
                    has_ended = True
                    self.pass_on(signal.SIGTERM)
                elif self.holds(number) and isinstance(signal.getsignal(number), _Handler):
                    self._on_arrival(number)
