"""Note how a training process below a wrapper exits: `python train.py | tee log` would hide a crash.

The process appends `BEGUN` to its task's file, and later its exit status. One that is killed adds nothing.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType
    from typing import Any, NoReturn

BEGUN = "begun"
_KILLED = -9


def file_of(agent_socket: str, task: str) -> str:
    """Return the path of a task's file, beside the notes on exits."""
    return os.path.join(os.path.dirname(agent_socket), "exits", f"{task}.python")


def hidden_status(lines: list[str]) -> int:
    """Return the true status of a command that exited with 0, given the lines of its task's file.

    If one training process has ended well, the result is 0: the script may have meant to ignore another's
    error.
    """
    if lines[-1:] == [BEGUN]:
        return _KILLED
    return int(lines[-1]) % 256 if lines and lines[-1].isdecimal() and "0" not in lines else 0


@functools.lru_cache(maxsize=None)
def watch_exit() -> None:
    """Record how this process exits in its task's file. Does nothing without a task.

    Call it in the process that trains.
    """
    if not (os.environ.get("GRIDAGENT_SOCKET") and os.environ.get("GRIDAGENT_TASK")):
        return
    path = file_of(os.environ["GRIDAGENT_SOCKET"], os.environ["GRIDAGENT_TASK"])
    pid = os.getpid()
    asked: Any = None  #: the argument of the last call of sys.exit
    exit_python = sys.exit
    outermost = _outermost_frame()

    def note(line: object) -> None:
        if os.getpid() == pid:
            _append(path, f"{line}\n")

    def exit_and_remember(status: Any = None) -> NoReturn:
        nonlocal asked
        asked = status
        exit_python(status)

    def note_at_exit() -> None:
        """Work out the exit status and record it. `atexit` handlers are not told the status."""
        if _has_returned(outermost):
            note(0)
        elif (raised := getattr(sys, "last_traceback", None)) and raised.tb_frame is outermost:
            note(1)
        else:
            note(asked % 256 if isinstance(asked, int) else int(asked is not None))

    def noting(leave: Callable[..., Any], status_of: Callable[[Any], int]) -> Callable[..., Any]:
        def note_and_leave(first: Any, *more: Any, **named: Any) -> Any:
            note(status_of(first))
            return leave(first, *more, **named)

        return functools.wraps(leave)(note_and_leave)

    note(BEGUN)
    atexit.register(note_at_exit)
    sys.exit = exit_and_remember
    vars(os)["_exit"] = noting(os._exit, lambda status: status % 256)
    for name in ("execv", "execve"):  # the next program records its own status
        vars(os)[name] = noting(vars(os)[name], lambda _: 0)


def _outermost_frame() -> FrameType:
    import threading

    main = threading.main_thread()
    frame = sys._getframe() if main is threading.current_thread() else sys._current_frames()[main.ident or 0]
    while frame.f_back is not None:
        frame = frame.f_back
    return frame


def _has_returned(frame: FrameType) -> bool:
    """Return whether a frame that has ended has done so without an exception."""
    import opcode

    return opcode.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN")


def _append(path: str, text: str) -> None:
    try:
        os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        with open(path, "a") as file:
            file.write(text)
    except OSError:  # on a full disk, a good end must not look like a kill
        with contextlib.suppress(OSError):
            os.unlink(path)
