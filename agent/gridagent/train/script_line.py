"""Name the line of the user's script at which something has happened."""

import os
import sys
import threading
import traceback
from collections.abc import Iterable
from types import FrameType

from gridagent.train.variables.process import is_script


def of_error(error: BaseException) -> str:
    """Return " at train.py:12" for the script's innermost frame of a traceback; "" if it has none."""
    return _innermost(reversed(list(traceback.walk_tb(error.__traceback__))))


def of_training() -> str:
    """Likewise for where the main thread is now. May be called from any thread."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    return _innermost(traceback.walk_stack(frame)) if frame else ""


def _innermost(frames: Iterable[tuple[FrameType, int]]) -> str:
    for frame, line in frames:
        if is_script(frame.f_globals):
            return f" at {os.path.basename(frame.f_code.co_filename)}:{line}"
    return ""
