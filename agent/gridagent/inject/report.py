"""Tell the runner about this process's level."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import sys

from gridagent.inject.constants import SAVES_FOLDER
from gridagent.inject.files.start_up_times import is_later_start

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from typing import NoReturn

EXIT_REQUEUE = 75
#: Less than this would be printed as 0.0 kB.
_NOTABLE_BYTES = 100
#: What the runner has yet to get. Its socket queues only about ten messages, so a busy runner may miss one.
_unsent: dict[str, object] = {}


def tell_runner(**fields: object) -> None:
    """Send some fields of a `wire.levels.LevelReport`. The runner keeps the others. Never raises."""
    _send(fields, timeout_s=0.1)


def tell_step(step: int, loss: float | None) -> None:
    """Send the step and its loss alone, unless that would make the training wait."""
    _send({"step": step, "loss": loss}, timeout_s=0.0)


def _send(fields: dict[str, object], timeout_s: float) -> None:
    if not (name := os.environ.get("GRIDAGENT_RUNNER_SOCKET")):
        return
    fields = {**_unsent, **fields}
    _unsent.clear()
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as runner:
            runner.settimeout(timeout_s)
            runner.sendto(json.dumps({"level_report": fields}).encode(), f"\0{name}")
    except OSError:
        _unsent.update(fields)


def say(text: str) -> None:
    """Print a line in the job's log, from the first rank of each node. Never raises."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        with contextlib.suppress(OSError, ValueError):
            print(f"gridagent: {text}", file=sys.stderr, flush=True)


def exit_for_requeue(why: str) -> NoReturn:
    """End this rank, and so the job, with the status that keeps all its state for another start."""
    say(f"the job CANNOT CONTINUE: {why}")
    tell_runner(leaving=why)
    os._exit(EXIT_REQUEUE)


def size_text(size_bytes: float) -> str:
    """Format a size in decimal units."""
    if size_bytes < 1e5:
        return f"{size_bytes / 1e3:.1f} kB"
    return f"{size_bytes / 1e9:.1f} GB" if size_bytes >= 1e9 else f"{size_bytes / 1e6:.1f} MB"


def say_size(each_bytes: int, kept: int, frozen_bytes: int = 0) -> None:
    """Say in a job's first start how much of its folder gridctl's checkpoints will take."""
    if SAVES_FOLDER in os.environ and not is_later_start():
        is_notable = frozen_bytes >= _NOTABLE_BYTES
        once = f" beside {size_text(frozen_bytes)} of frozen weights stored once" if is_notable else ""
        say(
            f"gridctl's checkpoints take about {size_text(each_bytes)} each{once}, and up to"
            f" {size_text((kept + 1) * each_bytes + frozen_bytes)}"
            f" in {os.path.dirname(os.environ[SAVES_FOLDER])}"
        )


def one_line(error: BaseException) -> str:
    """Return an error's type and the beginning of its message."""
    return ": ".join([type(error).__name__, *str(error).strip().splitlines()[:1]])[:200]
