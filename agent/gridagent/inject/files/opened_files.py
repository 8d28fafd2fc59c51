"""Note which files a rank's process opens to add to them, and whose code asks.

A file that is opened for each row is closed whenever the state is saved, so only its `open` shows it.
`train/rank/appended_files.py` decides what follows. Nothing here touches a file.
"""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from gridagent.inject.files.callers import is_called_by_gridagent, is_scripts_own_open
from gridagent.inject.files.interception import INTERCEPTOR, Call
from gridagent.inject.files.own_files import path_of
from gridagent.inject.files.rules import FilePhase

_NOTED_MAX = 256
#: With "+", a file may be a database or be mapped. A library may count the bytes that it writes with "wb".
_MODES_OF_ROWS = frozenset(("a", "at", "ab", "w", "wt", "x", "xt"))


class Opened(NamedTuple):
    """One call of `open`."""

    file: Callable[[], Any]  #: gives None once the file object is gone
    path: str  #: absolute
    appends: bool
    #: The script's own code has opened it, in the main thread and only to write. So no library has a place in
    #: it, or holds back rows of earlier steps.
    is_for_rows: bool

    def handle(self) -> Any:
        """Return the file object; None if it is closed."""
        file = self.file()
        try:
            return None if file is None or file.closed else file
        except ValueError:  # its buffer is detached
            return None


class OpenedFiles:
    """One per process."""

    def __init__(self) -> None:
        self._noted: deque[Opened] = deque()
        self._pid = 0

    def watch(self) -> None:
        """Begin to note calls, if that has not begun."""
        self._pid = os.getpid()
        INTERCEPTOR.enter(self, FilePhase.WHOLE_RUN, {Call.OPEN: self._open})

    def stop(self) -> None:
        """Undo `watch`, and forget all."""
        INTERCEPTOR.leave(self)
        self._noted.clear()

    def take(self) -> list[Opened]:
        """Return the calls since the last time."""
        return [self._noted.popleft() for _ in range(len(self._noted))]

    def put_back(self, calls: list[Opened]) -> None:
        """Have the next `take` return these again."""
        self._noted.extend(calls)

    def _open(self, real: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        opened = real(*args, **kwargs)
        mode = args[1] if len(args) > 1 else kwargs.get("mode", "r")
        if ("a" in mode or mode in _MODES_OF_ROWS) and os.getpid() == self._pid:
            with contextlib.suppress(Exception):  # it has no path, or is no real file
                self._note(opened, path_of(args[0] if args else kwargs["file"]), mode)
        return opened

    def _note(self, file: Any, path: str, mode: str) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        is_for_rows = is_main and mode in _MODES_OF_ROWS and is_scripts_own_open()
        if is_for_rows or ("a" in mode and not is_called_by_gridagent()):
            self._noted.append(Opened(weakref.ref(file), path, "a" in mode, is_for_rows))
        if len(self._noted) > 2 * _NOTED_MAX:
            self._noted.extend(_thinned(self.take()))


def _thinned(calls: list[Opened]) -> list[Opened]:
    """Keep what is still open, and one call for each file that was appended to."""
    still_open = [one for one in calls if one.handle() is not None]
    closed = {(one.path, one.is_for_rows): one for one in calls if one.appends and one.handle() is None}
    return [*still_open, *closed.values()][:_NOTED_MAX]


OPENED_FILES = OpenedFiles()
