"""Notice a change inside a handle of the script's start-up.

A new process makes such a handle itself. That is enough only as long as training leaves it as it was.
"""

import contextlib
import contextvars
import fcntl
import gc
import io
import os
import queue
import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

from gridagent.train.state.packing import SCALARS
from gridagent.train.variables import handles
from gridagent.train.variables.process import package_of
from gridagent.train.variables.scopes import Scope

#: The name of the watch among the roots.
WATCH = "(handles)"
#: Of a table, so many rows are compared.
_ROWS = 16
#: A queue that begins with so many names or numbers lists the script's work. One for a log is nearly empty.
_WORK_LIST_MIN = 8


class HiddenChange:
    """Stands for what has changed inside a handle. A save has it in place of that."""

    def __init__(self, handle: Any, *, is_place: bool) -> None:
        self.type_name = type(handle).__name__
        self.is_place = is_place  #: how far the script has read its data


class Descriptor(NamedTuple):
    """A number that the script has from `os.open`."""

    number: int

    def fileno(self) -> int:
        return self.number


class _Reading(NamedTuple):
    value: object
    is_place: bool = False


class HandleWatch(Scope):
    """Its values are the `HiddenChange`s, by the names of their handles."""

    def __init__(self) -> None:
        self._unchanged: dict[int, tuple[str, Any, _Reading]] = {}
        self._changes: dict[str, HiddenChange] = {}

    def clear(self) -> None:
        """Forget all handles."""
        self._unchanged = {}
        self._changes = {}

    def add(self, name: str, handle: Any) -> None:
        """Watch a handle from now on, if its state shows."""
        if id(handle) not in self._unchanged and (reading := _read(handle)) is not None:
            self._unchanged[id(handle)] = name, handle, reading

    def look(self) -> bool:
        """Read the handles again, and return whether another one has changed."""
        count = len(self._unchanged)
        for address, (name, handle, first) in list(self._unchanged.items()):
            if (now := _read(handle)) is not None and now != first:
                self._changes[name] = HiddenChange(handle, is_place=now.is_place)
                del self._unchanged[address]
        return len(self._unchanged) < count

    def read(self) -> dict[str, Any]:
        return dict(self._changes)

    def write(self, values: Mapping[str, Any]) -> None:
        """No handle can be set."""


def _read(handle: Any) -> _Reading | None:
    with contextlib.suppress(Exception):  # the script may have closed it, or a thread may be changing it
        return _read_place(handle) or _read_offset(handle) or _read_values(handle)
    return None


def _read_place(handle: Any) -> _Reading | None:
    name = type(handle).__name__
    if (position := handles.position_in_stream(handle)) is not None:
        return _Reading(position, is_place=True)
    if isinstance(handle, io.BytesIO | io.StringIO):
        return _Reading(None)
    if name == "TarFile" and handle.mode == "r":
        return _Reading((handle.offset, handle.firstmember is None), is_place=True)
    if name == "Unpickler":
        methods = (getattr(part, "__self__", None) for part in gc.get_referents(handle))
        return _Reading(next(one for one in methods if isinstance(one, io.IOBase)).tell(), is_place=True)
    return None


def _read_offset(handle: Any) -> _Reading | None:
    """Such a file may be read by index, or rewritten in place. So its offset is not proved to be a place."""
    if type(handle) not in (Descriptor, io.BufferedRandom):
        return None
    number = handle.fileno()
    offset_bytes = os.lseek(number, 0, os.SEEK_CUR) if type(handle) is Descriptor else handle.tell()
    is_readable = fcntl.fcntl(number, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
    return _Reading(offset_bytes if is_readable and 0 < offset_bytes < os.fstat(number).st_size else None)


def _read_values(handle: Any) -> _Reading | None:
    module = type(handle).__module__
    if isinstance(handle, threading.local):
        return _Reading({key: item for key, item in vars(handle).items() if type(item) in SCALARS})
    if isinstance(handle, contextvars.ContextVar):
        return _Reading(item if type(item := handle.get(None)) in SCALARS else None)
    if isinstance(handle, queue.Queue) and len(handle.queue) >= _WORK_LIST_MIN:
        return _Reading(item if type(item := handle.queue[0]) in SCALARS else None)
    if module == "configparser":
        return _Reading(repr(handle._sections))
    if package_of(module) == "pandas" and hasattr(type(handle), "iloc"):
        rows = handle.iloc[:: -max(1, len(handle) // _ROWS)]
        return _Reading((handle.shape, repr(rows.to_numpy().tolist())))
    return None
