"""A DCP stager that copies the state into anonymous shared memory, which is reused across checkpoints.

Per-parameter optimizer state is copied during the next forward and backward pass: only the optimizer's step
writes it, and that step waits. All else, which a script may write at any time, is copied at the boundary.
Frozen weights are not staged: see `frozen.py`.
"""

import contextlib
import logging
import mmap
import os
import threading
import time
import weakref
from concurrent.futures import Future
from typing import Any

import torch
from msgspec.structs import replace
from torch import Tensor

from gridagent.common.host import memory
from gridagent.common.host.memory import STEP_BYTES, MemoryClaim
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.frozen import FrozenPart, FrozenWeights
from gridagent.train.checkpoint.shards import (
    CHUNK_BYTES,
    SMALL_BYTES,
    LocalShard,
    Placement,
    aligned,
    dtype_of,
)
from gridagent.train.injected import memfd_create
from gridagent.train.rank.inventory import StateEntry, flat_bytes
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.packing import memory_of
from gridagent.train.transport import frames
from gridagent.train.transport.host_copy import HostCopy, TornError
from gridagent.train.transport.pieces import chunks
from gridagent.wire import PARTS, Item

_log = logging.getLogger("gridagent.train")
#: A script that gathers its state fills a few GB of memory in this time.
_WATCH_S = 0.5


class TornCopyError(CheckpointError):
    """A tensor was modified while it was being copied."""


class StagingBuffer:
    """Staging memory that is kept between checkpoints, and given back when the job needs it.

    Then `view` is empty, so the next checkpoint asks for a new buffer, and is missed while there is no room.
    One that is being written keeps the memory until it is done. Raises `OSError`.
    """

    def __init__(self, size_bytes: int) -> None:
        self._memory: SharedMemory | None = SharedMemory(size_bytes)
        if len(self.view) >= memory.SMALL_BYTES:
            watch = threading.Thread(target=_watch, args=(weakref.ref(self),), name="gridagent-memory")
            watch.daemon = True
            with contextlib.suppress(RuntimeError):  # Python 3.12 starts none while it ends
                watch.start()

    @property
    def view(self) -> memoryview:
        return shared.view if (shared := self._memory) else memoryview(b"")

    def borrow(self) -> "SharedMemory":
        """Return the memory, which lives as long as the caller keeps it. Raises `CheckpointError`."""
        if (shared := self._memory) is None:
            raise CheckpointError("the job is short of memory")
        return shared

    def give_back_if_short(self) -> bool:
        """Drop the memory if the job is short of it, and return whether it has been dropped."""
        if where := memory.pressure(len(self.view)):
            _log.warning("%s is short of memory: gridagent gives back what checkpoints are staged in", where)
            self._memory = None
        return self._memory is None


def _watch(reference: "weakref.ref[StagingBuffer]") -> None:
    while (buffer := reference()) is not None and not buffer.give_back_if_short():
        del buffer  # its owner may drop it
        time.sleep(_WATCH_S)


class SharedMemory:
    """Shared memory, allocated in full up front, so that a missing page cannot raise a signal in a copy."""

    def __init__(self, size_bytes: int) -> None:
        size_bytes += CHUNK_BYTES // 8  # packed values grow
        claim = MemoryClaim(size_bytes, "staging the checkpoint", is_optional=True)
        self.file = memfd_create("gridagent-checkpoint")
        close = weakref.finalize(self, os.close, self.file)
        try:
            for at in range(0, size_bytes, STEP_BYTES):
                os.posix_fallocate(self.file, at, min(STEP_BYTES, size_bytes - at))
                claim.filled(STEP_BYTES)
        except OSError:
            close()  # now: the traceback keeps this object
            raise
        mapped = mmap.mmap(self.file, size_bytes, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        self.view, self._bytes = memoryview(mapped), torch.frombuffer(mapped, dtype=torch.uint8)
        self._bytes[:: mmap.PAGESIZE] = 0

    def tensor(self, item: Item) -> Tensor:
        """Return the item's view of the memory. Padding is zeroed, so that equal items make equal chunks."""
        end = item.at + item.bytes
        self.view[end : aligned(end)] = bytes(aligned(end) - end)
        return self._bytes[item.at : end].view(dtype_of(item)).view(item.shape)


def part_of(item: Item) -> str:
    """Return the item's part. A learning rate changes every step and must not force rewriting moments."""
    return item.category if item.category in PARTS and "#" not in item.name else "transient"


class Stager:
    """Stages one checkpoint. Create it at the boundary, and set `buffer` before calling `stage`.

    Without `frozen`, frozen weights are staged and stored like all others.
    """

    def __init__(
        self,
        entries: list[StateEntry],
        placement: Placement,
        *,
        overlap: bool,
        frozen: FrozenWeights | None = None,
    ) -> None:
        self.items: dict[str, Item] = {}  #: all of the rank's items, whether this rank stores them or not
        self.size_bytes = 0  #: of what is staged
        self.done = threading.Event()  #: set once no live tensor is read any more
        self._entries = entries
        self._overlap = overlap
        self._replicated: set[str] = set()
        self._pieces: dict[str, Any] = {}
        placed = [placement.place(entry) for entry in entries]
        self.needs = sorted(placement.needs)
        own = (entry for entry, (*_, stored) in zip(entries, placed, strict=True) if stored)
        self.frozen = FrozenPart(frozen, filter(placement.is_frozen, own if frozen else ()))

        def order(placing: tuple[Item, bool, bool]) -> tuple[bool, int, bool]:
            item = placing[0]
            return item.name in self.frozen, PARTS.index(part_of(item)), item.bytes < SMALL_BYTES

        end = 0
        for item, replicated, stored in sorted(placed, key=order):
            self.items[item.name] = replace(item, at=end) if stored else item
            if stored:
                end += aligned(item.bytes)
            if item.name not in self.frozen:
                self.size_bytes = end
            if replicated:
                self._replicated.add(item.name)

    @property
    def staged_items(self) -> list[Item]:
        """The items that are in `buffer`, in their order there."""
        return [item for item in self.items.values() if item.at >= 0 and item.name not in self.frozen]

    @property
    def buffer(self) -> SharedMemory:
        return self._buffer

    @buffer.setter
    def buffer(self, buffer: StagingBuffer) -> None:
        self._buffer = buffer.borrow()

    def stage(self, state_dict: dict[str, Any]) -> Future[dict[str, Any]]:
        """Start the copy. Return a future of this rank's pieces, which may fail with `TornCopyError`."""
        copy = self._begin()
        self.frozen.copy_unless_large(self.size_bytes)
        staged: Future[dict[str, Any]] = Future()
        threading.Thread(target=self._finish, args=(copy, staged), name="gridagent-staging").start()
        return staged

    def stage_now(self) -> None:
        """Copy all of it in this thread. Training must stand still until the checkpoint is written."""
        self._begin().finish()

    def stage_from_host(self) -> None:
        """Likewise for entries that are not the live state. It never waits for the device."""
        while self._entries:
            self._copy(self._entries.pop())

    def _begin(self) -> HostCopy[None]:
        entries = self._entries
        self._entries = []
        return HostCopy(entries, self._copy, "checkpoints", overlaps=self._overlap)

    def synchronize_staging(self) -> None:
        self.done.wait()

    def close(self) -> None:
        """Do nothing: the shared memory outlives the stager."""

    def _finish(self, copy: HostCopy[None], staged: Future[dict[str, Any]]) -> None:
        try:
            copy.finish()
            staged.set_result(self._pieces)
        except TornError as error:
            staged.set_exception(TornCopyError(str(error)))
        except Exception as error:
            staged.set_exception(error)
        finally:
            self.done.set()

    def _copy(self, entry: StateEntry) -> None:
        item = self.items[entry.name]
        if entry.name in self._replicated and isinstance(entry.data, Tensor):
            summed = self.frozen.checksums.get(entry.name) or checksum(entry.data)
            item = self.items[entry.name] = replace(item, checksum=summed)
        if item.at >= 0 and entry.name not in self.frozen:
            piece = self._pieces[entry.name] = LocalShard(item, self.buffer.tensor(item))
            if isinstance(entry.data, bytes):
                memory_of(piece.tensor)[:] = entry.data
            elif entry.data.is_cpu or not entry.nbytes:
                piece.tensor.copy_(entry.data)
            else:  # through a pinned buffer: shared memory is pageable
                for parts, views in frames.read([entry], chunks([entry.nbytes])):
                    for part, view in zip(parts, views, strict=True):
                        target = flat_bytes(piece.tensor)[part.start : part.stop]
                        target.copy_(torch.frombuffer(view, dtype=torch.uint8))
