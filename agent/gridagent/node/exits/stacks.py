"""Take the stacks of a Python process that has run the hook. It needs no right to trace, and no GIL.

The hook has `faulthandler` write them to a file in memory when `STACKS_SIGNAL` arrives. A forked worker
shares that file with its parent, so processes are asked one after the other.
"""

import contextlib
import os
import re
import threading
import time

from gridagent.inject.hook import STACKS_FILE, STACKS_SIGNAL
from gridagent.node.exits import process

_ANSWER_S, _POLL_S = 1.0, 0.02
_BYTES_MAX = 1 << 20
_FRAME = re.compile(r'^  File "(.*)", line (\S+) in (.*)$', re.MULTILINE)
_asking = threading.Lock()


def stacks_of(pid: int) -> str | None:
    """Return the main thread's stack; "" if it does not answer; None if it cannot be asked."""
    with _asking, contextlib.suppress(OSError):
        # Without the handler the signal would kill it; without the file it could write to the script's own.
        if process.catches(pid, STACKS_SIGNAL) and (path := file_of(pid)):
            return "" if process.state(pid) in "TtD" else _ask(pid, path)
    return None


def main_thread(stacks: str) -> list[str]:
    """Return the frames, innermost first."""
    return [f"{file}:{line} in {function}" for file, line, function in _FRAME.findall(stacks)]


def file_of(pid: int) -> str:
    """Return the path at which a process's file for stacks can be opened; "" if it has none."""
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                if os.readlink(entry.path).startswith(f"/memfd:{STACKS_FILE} "):
                    return entry.path
    return ""


def _ask(pid: int, path: str) -> str:
    with open(path, "rb") as file:
        file.seek(0, os.SEEK_END)
        os.kill(pid, STACKS_SIGNAL)
        written, until_s = b"", time.monotonic() + _ANSWER_S
        while time.monotonic() < until_s and len(written) < _BYTES_MAX:
            time.sleep(_POLL_S)
            if not (more := file.read(_BYTES_MAX)) and written.endswith(b"\n"):
                break
            written += more
    return written.decode(errors="replace")
