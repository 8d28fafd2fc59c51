"""Show a table that is taller than the terminal in a pager.

rich's pager is pydoc's, which knows no `GRIDCTL_PAGER` and loses the text if its command is missing.
"""

import os
import shlex
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from gridctl.cli.output import emit, encodable, on_terminal

VARIABLE = "GRIDCTL_PAGER"
_is_allowed = ContextVar("pager_is_allowed", default=False)


@contextmanager
def allowed() -> Iterator[None]:
    """Let `show` start a pager within this block or decorated function. Elsewhere it only prints."""
    before = _is_allowed.set(True)
    try:
        yield
    finally:
        _is_allowed.reset(before)


def show(text: str) -> None:
    """Print `text`, in a pager if it is long and a person is reading."""
    tall = sys.stdout.isatty() and on_terminal() and 0 < os.get_terminal_size().lines <= text.count("\n")
    if not (tall and _is_allowed.get() and _page(text)):
        emit(text)


def _page(text: str) -> bool:
    import subprocess

    before = signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C belongs to the pager
    try:
        if not (words := shlex.split(os.environ.get(VARIABLE, os.environ.get("PAGER", "less")))):
            return False
        data = encodable(text, sys.stdout.encoding).encode(sys.stdout.encoding)
        return (
            subprocess.run(words, input=data, env={"LESS": "FRX", **os.environ}, check=False).returncode <= 0
        )
    except (OSError, ValueError):
        return False
    finally:
        signal.signal(signal.SIGINT, before)
