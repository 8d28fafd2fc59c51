"""Show a table that is taller than the terminal in a pager."""

import os
import shlex
import signal
import sys

from gridctl.cli.output import emit, encodable, on_terminal

VARIABLE = "GRIDCTL_PAGER"


def show(text: str) -> None:
    """Print `text`, in a pager if it is long and a person is reading."""
    tall = sys.stdout.isatty() and on_terminal() and 0 < os.get_terminal_size().lines <= text.count("\n")
    if not (tall and _only_reads() and _page(text)):
        emit(text)


def _only_reads() -> bool:
    """An action must never wait for a pager."""
    from gridctl.cli.click_parts import get_current_context

    context = get_current_context(silent=True)
    return context is not None and "yes" not in context.params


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
