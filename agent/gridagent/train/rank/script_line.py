"""Name the line of the user's script at which something has happened."""

import os
import threading
import traceback
from collections.abc import Iterable

from gridagent.train.injected import phases, stack_of
from gridagent.train.variables.process import is_script


def of_error(error: BaseException) -> str:
    """Return " at train.py:12" for the script's innermost frame of a traceback; "" if it has none."""
    frames = reversed(list(traceback.walk_tb(error.__traceback__)))
    return _innermost((frame.f_code, frame.f_lasti, line, frame.f_globals) for frame, line in frames)


def of_training() -> str:
    """Likewise for where the main thread is now. May be called from any thread."""
    return _innermost(stack_of(threading.main_thread().ident or 0))


def _innermost(stack: Iterable["phases.Place"]) -> str:
    for code, _, line, namespace in stack:
        if is_script(namespace):
            return f" at {os.path.basename(code.co_filename)}:{line}"
    return ""
