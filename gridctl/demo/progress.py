"""Progress on stderr: a bar on a terminal, plain lines otherwise."""

import contextlib
import threading
import time
from collections.abc import Iterator
from types import TracebackType
from typing import TextIO

import rich.progress
from rich.console import Console
from rich.table import Column

WIDTH = 24
#: Without a terminal, an activity is named again after this long.
REPEAT_S = 10.0


class Progress:
    """The demo's progress, in percent."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        console = Console(file=stream, force_terminal=stream.isatty())
        self._terminal = console.is_interactive
        self._bar = rich.progress.Progress(
            rich.progress.BarColumn(WIDTH),
            rich.progress.TextColumn(
                "{task.description}", markup=False, table_column=Column(no_wrap=True, ratio=1)
            ),
            console=console,
            expand=True,
            transient=True,
            auto_refresh=False,  # the demo's commands write to the same terminal
            redirect_stdout=False,
            redirect_stderr=False,
        )
        self._task = self._bar.add_task("", total=100)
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
            text = f"{elapsed_s:3.0f} s  {what}"
            self._bar.update(self._task, completed=self._percent, description=text, refresh=True)
            self._bar.start()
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
            self._bar.stop()
