"""Judge a handle that a new process would not get: an object of a library that the walk does not enter.

Only those on a list are harmless, since no list of the harmful ones could be complete.
"""

import io
import queue
import sys
import weakref
from typing import Any

from torch import Tensor

from gridagent.launcher.site.gridagent_levels import open_files
from gridagent.train.variables.process import PROGRESS_BARS, TRACKERS, package_of

#: These log, plot, measure, or hold no state that training could depend on.
_HARMLESS = frozenset(
    "gridagent loguru structlog matplotlib filelock psutil pynvml tokenizers sentencepiece jinja2 regex hydra"
    " torch accelerate transformers".split()
).union(TRACKERS, PROGRESS_BARS, sys.stdlib_module_names)
#: The standard library's ways to read data.
_READERS = frozenset(("mmap", "tarfile", "zipfile", "dbm", "shelve", "fileinput"))
_fed_queues: "weakref.WeakSet[Any]" = weakref.WeakSet()


def is_reader(handle: Any) -> bool:
    """Return whether the script may read its data from this handle, at a place that cannot be told."""
    if isinstance(handle, io.IOBase):
        return open_files.is_being_read(handle)
    package = package_of(type(handle).__module__)
    is_written = str(getattr(handle, "__dict__", {}).get("mode", "r"))[:1] in ("w", "a", "x")
    can_be_closed = hasattr(type(handle), "close") and "Writer" not in type(handle).__name__
    return can_be_closed and not is_written and (package in _READERS or package not in _HARMLESS)


def is_harmless(handle: Any) -> bool:
    """Return whether training goes on unchanged if a new process has its own such handle, or none."""
    kind = type(handle)
    is_writer = isinstance(handle, io.IOBase) or hasattr(kind, "close")
    is_listed = any(package_of(base.__module__) in _HARMLESS for base in kind.__mro__[:-1] or [kind])
    return not is_reader(handle) and (is_writer or is_listed)


def has_held_batches(waiting: queue.Queue[Any]) -> bool:
    """Return whether a thread has been seen to prefetch arrays into this queue."""
    if waiting not in _fed_queues and any(map(_has_array, list(waiting.queue)[:1])):
        _fed_queues.add(waiting)
    return waiting in _fed_queues


def _has_array(item: Any, depth: int = 2) -> bool:
    if isinstance(item, Tensor) or type(item).__name__ == "ndarray":
        return bool(item.ndim)  # a single number is a loss on its way to a log
    parts = item.values() if type(item) is dict else item if type(item) in (list, tuple) else ()
    return bool(depth) and any(_has_array(part, depth - 1) for part in parts)
