"""Lines for a job's or the agent's log."""

import contextlib
import sys


def print_notice(text: str) -> None:
    """Print one line to stderr. Avoids `logging`, which frameworks silence on most ranks."""
    with contextlib.suppress(OSError, ValueError):  # a closed pipe or a full disk must not stop a job
        print(f"gridagent: {text}", file=sys.stderr, flush=True)
