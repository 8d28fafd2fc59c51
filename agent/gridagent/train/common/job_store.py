"""The job's store, in which ranks agree without a collective."""

import functools
import queue
import threading
from collections.abc import Callable
from typing import Any, TypeVar

import torch.distributed as dist

T = TypeVar("T")
_ANSWER_S = 5.0


class StoreTimeout(Exception):
    """The store's host may be frozen."""


def job_store() -> Any:
    """Return the store of the default process group.

    torch's private getter comes first, since a handover replaces only the store that it returns.
    """
    if not dist.is_initialized():
        return _store_of_single_rank()
    if getter := getattr(dist.distributed_c10d, "_get_default_store", None):
        return getter()
    world: Any = dist.group.WORLD
    return world.get_group_store()


def ask_store(work: Callable[[Any], T]) -> T:
    """Call `work` with the job's store, in a thread, and return its result.

    Raises `StoreTimeout`, and `ConnectionError` if the store's host has died or finished.
    """
    store = job_store()
    outcome: queue.SimpleQueue[tuple[Any, Exception | None]] = queue.SimpleQueue()

    def run() -> None:
        try:
            outcome.put((work(store), None))
        except Exception as error:
            outcome.put((None, error))

    threading.Thread(target=run, name="gridagent-store", daemon=True).start()
    try:
        result, error = outcome.get(timeout=_ANSWER_S)
    except queue.Empty:
        raise StoreTimeout from None
    if error is not None:
        raise ConnectionError(str(error)) if isinstance(error, RuntimeError) else error
    found: T = result
    return found


@functools.cache
def _store_of_single_rank() -> Any:
    """A framework trains on one device without a process group."""
    return dist.HashStore()
