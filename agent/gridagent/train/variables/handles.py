"""Judge a handle that a new process would not get: an object of a library that the walk does not enter.

Only those on a list are harmless, since no list of the harmful ones could be complete.
"""

import gc
import io
import mmap
import queue
import sys
import weakref
from concurrent.futures import Future
from typing import Any

from torch import Tensor

from gridagent.train.injected import open_files
from gridagent.train.variables.process import PROGRESS_BARS, TRACKERS, package_of

#: The standard library's ways to read data.
_READERS = frozenset(("mmap", "tarfile", "zipfile", "dbm", "shelve", "fileinput"))
#: The standard library's classes that keep values for the script.
_HOLDERS = ("_thread._local", "_contextvars.ContextVar", "configparser.", "_pickle.Unpickler")
#: These log, plot, measure, or hold no state that training could depend on.
_HARMLESS = frozenset(
    "gridagent loguru structlog matplotlib filelock psutil pynvml tokenizers sentencepiece jinja2 regex hydra"
    " torch accelerate transformers".split()
).union(TRACKERS, PROGRESS_BARS, sys.stdlib_module_names)
#: A list with so many whole numbers is taken for tokens.
_TOKENS_MIN = 8
_fed_queues: "weakref.WeakSet[Any]" = weakref.WeakSet()
_prefetching: set[type] = set()


def is_reader(handle: Any) -> bool:
    """Return whether the script may read its data from this handle, at a place that cannot be told."""
    if isinstance(handle, io.IOBase):
        return open_files.is_being_read(handle) or position_in_stream(handle) is not None
    if isinstance(handle, Future):
        return _is_prefetching(handle)
    package = package_of(type(handle).__module__)
    is_written = str(getattr(handle, "__dict__", {}).get("mode", "r"))[:1] in ("w", "a", "x")
    can_be_closed = hasattr(type(handle), "close") and "Writer" not in type(handle).__name__
    return can_be_closed and not is_written and (package in _READERS or package not in _HARMLESS)


def is_harmless(handle: Any) -> bool:
    """Return whether training goes on unchanged if a new process has its own such handle, or none."""
    kind = type(handle)
    is_writer = isinstance(handle, io.IOBase) or hasattr(kind, "close")
    is_listed = any(package_of(base.__module__) in _HARMLESS for base in kind.__mro__[:-1] or [kind])
    holds_values = f"{kind.__module__}.{kind.__name__}".startswith(_HOLDERS)
    return not (is_reader(handle) or holds_values) and (is_writer or is_listed)


def position_in_stream(handle: Any) -> int | None:
    """Return how far the script has read a map, a buffer or an archive's member; None for anything else.

    A buffer that stands at its beginning or at its end is being written.
    """
    is_member = isinstance(handle, io.IOBase) and type(handle).__module__ in _READERS
    if not (is_member or isinstance(handle, mmap.mmap | io.BytesIO | io.StringIO)) or handle.closed:
        return None
    if is_member:
        return int(handle.tell()) if handle.readable() and handle.seekable() else None
    position: int = handle.tell()
    if isinstance(handle, mmap.mmap):
        return position
    return position if 0 < position < len(handle.getvalue()) else None


def has_held_batches(waiting: Any) -> bool:
    """Return whether a thread has been seen to prefetch batches into this queue."""
    if waiting not in _fed_queues:
        items = waiting.queue if isinstance(waiting, queue.Queue) else _items_of_simple(waiting)
        if any(map(_is_batch, list(items)[-1:])):
            _fed_queues.add(waiting)
    return waiting in _fed_queues


def _items_of_simple(waiting: queue.SimpleQueue[Any]) -> list[Any]:
    """It has no way to look at an item. Before Python 3.13, it keeps them in a list."""
    parts = [part for part in gc.get_referents(waiting) if not isinstance(part, type)]
    return parts if sys.version_info >= (3, 13) else parts[0]


def _is_prefetching(future: Future[Any]) -> bool:
    """One that is still running shows nothing, so it is judged by the earlier ones."""
    if not future.done():
        return type(future) in _prefetching
    if future.cancelled() or future.exception() or not _is_batch(future.result()):
        return False
    _prefetching.add(type(future))
    return True


def _is_batch(item: Any, depth: int = 2) -> bool:
    if isinstance(item, Tensor) or type(item).__name__ == "ndarray":
        return bool(item.ndim)  # a single number is a loss on its way to a log
    parts = item.values() if type(item) is dict else item if type(item) in (list, tuple) else ()
    if type(item) is list and len(item) >= _TOKENS_MIN and type(item[0]) is int:
        return True
    return bool(depth) and any(_is_batch(part, depth - 1) for part in parts)
