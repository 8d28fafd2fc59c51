"""Tell the runner about this process's level."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys


def tell(**fields: object) -> None:
    """Send some fields of a `wire.levels.LevelReport`. The runner keeps the others. Never raises."""
    if not (name := os.environ.get("GRIDAGENT_RUNNER_SOCKET")):
        return
    message = json.dumps({"level_report": fields}).encode()
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as runner:
        runner.settimeout(0.1)
        runner.sendto(message, f"\0{name}")


def say(text: str) -> None:
    """Print a line in the job's log, from the first rank of each node. Never raises."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        with contextlib.suppress(OSError, ValueError):
            print(f"gridagent: {text}", file=sys.stderr, flush=True)


def one_line(error: BaseException) -> str:
    """Return an error's type and the beginning of its message."""
    return ": ".join([type(error).__name__, *str(error).strip().splitlines()[:1]])[:200]
