"""Show the progress of a computation on stderr, once it has turned out to be slow."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

_QUIET_S = 2.0


@contextmanager
def progress(what: str, clock: Callable[[], float] = time.monotonic) -> Iterator[Callable[[float], None]]:
    """Yield a function that takes the share that is done.

    A terminal gets one line, which is erased at the end. A log gets a line every two seconds.
    """
    terminal, due_s, shown = sys.stderr.isatty(), clock() + _QUIET_S, ""

    def report(share: float) -> None:
        nonlocal due_s, shown
        if clock() >= due_s:
            due_s, shown = clock() + (0.1 if terminal else _QUIET_S), f"{what}: {share * 100:.0f} %"
            _write(f"\r{shown}" if terminal else f"{shown}\n")

    try:
        yield report
    finally:
        if terminal and shown:
            _write(f"\r{' ' * len(shown)}\r")


def _write(text: str) -> None:
    with suppress(OSError):  # a closed stderr must not cost the result
        sys.stderr.write(text)
        sys.stderr.flush()
