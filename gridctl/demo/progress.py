"""Progress on stderr: a bar on a terminal, plain lines otherwise."""

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from types import TracebackType
from typing import TextIO

WIDTH = 24
#: Without a terminal, an activity is named again after this long.
REPEAT_S = 10.0


class Progress:
    """The demo's progress, in percent."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._terminal = stream.isatty()
        self._started_s = time.monotonic()
        self._last = ""
        self._percent = 0
        self._written_s = self._started_s
        self._has_ended = threading.Event()
        self._is_paused = False

    def __enter__(self) -> "Progress":
        if not self._terminal:
            threading.Thread(target=self._repeat, daemon=True).start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._has_ended.set()
        self._clear()

    def at(self, percent: int, what: str) -> None:
        """Show the current activity. The percentage never decreases."""
        self._percent = max(self._percent, percent)
        elapsed_s = time.monotonic() - self._started_s
        if self._terminal:
            filled = self._percent * WIDTH // 100
            line = f"[{'#' * filled}{'.' * (WIDTH - filled)}] {elapsed_s:3.0f} s  {what}"
            columns = os.get_terminal_size(self._stream.fileno()).columns or 80
            self._stream.write(f"\r\x1b[K{line[: columns - 1]}")  # a wrapped line could not be drawn over
        elif what != self._last:
            self._write_line(what)
        self._last = what
        self._stream.flush()

    def _write_line(self, what: str) -> None:
        self._written_s = time.monotonic()
        self._stream.write(f"demo: {self._written_s - self._started_s:3.0f} s  {what}\n")

    def _repeat(self) -> None:
        while not self._has_ended.wait(REPEAT_S / 10):
            if self._last and not self._is_paused and time.monotonic() - self._written_s >= REPEAT_S:
                self._write_line(f"still: {self._last}")
                self._stream.flush()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Clear the bar so that a prompt can use the terminal."""
        self._clear()
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def _clear(self) -> None:
        if self._terminal:
            self._stream.write("\r\x1b[K")
            self._stream.flush()
