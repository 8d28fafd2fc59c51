"""Read and set the random states with which a loader's persistent workers begin a pass.

torch seeds such workers only once, so their states depend on all that they have loaded in earlier passes.
Each forked worker shares some memory with its rank, and looks at that whenever torch has it begin a pass.
"""

import contextlib
import functools
import mmap
import multiprocessing
import struct
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from torch.utils.data import dataloader, get_worker_info

from gridagent.train.common.wrapping import wrap
from gridagent.train.state.rng import Rng

#: The passes that the worker has begun, whether the rank has put the state there, and the state's size.
_HEADER = struct.Struct("QQQ")
_STATE_BYTES_MAX = 32 << 10
#: A worker tells its rank that it begins a pass just before it looks at the memory.
_WAIT_S, _POLL_S = 2.0, 0.0002
_by_iterator: "weakref.WeakKeyDictionary[Any, _Workers]" = weakref.WeakKeyDictionary()
_forking: list["_Workers"] = []  #: a new worker finds its own here


class _Workers:
    """Those of one iterator."""

    def __init__(self, count: int) -> None:
        self.passes = 0
        self.memories = [mmap.mmap(-1, _HEADER.size + _STATE_BYTES_MAX) for _ in range(count)]
        self._seeded = b""  #: in a worker: its first state

    def begin_pass(self, worker: int) -> None:
        """Runs in the worker. One that has never drawn a number reports no state."""
        memory = self.memories[worker]
        passes, is_given, _ = _HEADER.unpack_from(memory)
        if is_given:
            Rng.unpack(_state_in(memory)).put_back()
        state = Rng.read_on_host().pack()
        self._seeded = self._seeded or state
        _write(memory, b"" if state == self._seeded else state, passes + 1, is_given=False)

    def wait(self) -> bool:
        """Return whether all have begun the present pass."""
        until_s = time.monotonic() + _WAIT_S
        while any(_HEADER.unpack_from(memory)[0] < self.passes for memory in self.memories):
            if time.monotonic() > until_s:
                return False
            time.sleep(_POLL_S)
        return True


@functools.cache
def install() -> None:
    """Follow the workers that start from now on. Without torch's private names, no state is ever read."""
    with contextlib.suppress(AttributeError):
        iterator = dataloader._MultiProcessingDataLoaderIter
        wrap(dataloader._DatasetKind, "create_fetcher", _create_fetcher)
        wrap(iterator, "_reset", _reset)
        wrap(iterator, "__init__", _start)


def read(loader: Any) -> list[bytes]:
    """Return each worker's state as the present pass began; nothing if none has drawn a number before."""
    workers = _workers_of(loader)
    states = list(map(_state_in, workers.memories)) if workers and workers.wait() else []
    return states if any(states) else []


def give(loader: Any, states: Sequence[bytes]) -> None:
    """Have the workers begin their next pass with a result of `read`."""
    workers = _workers_of(loader)
    if workers and len(states) == len(workers.memories) and workers.wait():
        for memory, state in zip(workers.memories, states, strict=True):
            _write(memory, state, workers.passes, is_given=bool(state))


def _workers_of(loader: Any) -> _Workers | None:
    iterator = getattr(loader, "_iterator", None)
    return None if iterator is None else _by_iterator.get(iterator)


def _state_in(memory: mmap.mmap) -> bytes:
    return memory[_HEADER.size : _HEADER.size + _HEADER.unpack_from(memory)[2]]


def _write(memory: mmap.mmap, state: bytes, passes: int, *, is_given: bool) -> None:
    memory[_HEADER.size : _HEADER.size + len(state)] = state
    header = _HEADER.pack(passes, is_given, len(state))
    memory[8 : _HEADER.size] = header[8:]
    memory[:8] = header[:8]  # last: the rank waits for it


def _start(start: Callable[..., None], iterator: Any, loader: Any) -> None:
    context = loader.multiprocessing_context or multiprocessing
    if not (loader.persistent_workers and context.get_start_method() == "fork"):
        return start(iterator, loader)
    workers = _by_iterator[iterator] = _Workers(loader.num_workers)
    _forking.append(workers)
    try:
        return start(iterator, loader)
    finally:
        _forking.remove(workers)


def _reset(reset: Callable[..., None], iterator: Any, *args: Any, **kwargs: Any) -> None:
    if workers := _by_iterator.get(iterator):
        workers.passes += 1
    reset(iterator, *args, **kwargs)


def _create_fetcher(create: Callable[..., Any], kind: Any, dataset: Any, *args: Any, **kwargs: Any) -> Any:
    worker = get_worker_info()
    if _forking and worker and worker.dataset is dataset:  # not for a loader within the dataset
        with contextlib.suppress(Exception):  # the rank then compares batches, and says that they differ
            _forking[-1].begin_pass(worker.id)
    return create(kind, dataset, *args, **kwargs)
