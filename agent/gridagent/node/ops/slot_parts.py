"""The agent's own copies of slots, in memory that has no name and so reaches no disk and no other user."""

import errno
import math
import os
import time
import weakref
from collections.abc import AsyncIterable, Iterator
from typing import NamedTuple

from gridagent.common.host.memory import (
    SLOTS_FREE_SHARE,
    SLOTS_LIMIT_SHARE,
    SMALL_BYTES,
    MemoryClaim,
    limit_and_free_bytes,
)
from gridagent.common.local.slot_memory import FILE_HEAD, FILE_MARK
from gridagent.errors import Refused

_COPIED_BYTES, _READ_BYTES = 16 << 20, 1 << 20
#: Once they were given back, no large one is made for this long.
_RELIEF_S = 600.0


class Memory:
    """An anonymous file. It is freed once nothing refers to it, so no reader ever loses it."""

    def __init__(self, claim: MemoryClaim | None = None) -> None:
        self._claim = claim  #: a `Room` counts it while it lives
        self.descriptor = os.memfd_create("gridagent-slots", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        weakref.finalize(self, os.close, self.descriptor)
        os.fchmod(self.descriptor, 0o600)


class Extent(NamedTuple):
    """Some bytes of a `Memory`. Methods raise `OSError`."""

    memory: Memory
    offset_bytes: int
    size_bytes: int

    def without(self, first_bytes: int) -> "Extent":
        """Return the rest."""
        if not 0 <= first_bytes <= self.size_bytes:
            raise OSError(errno.EINVAL, f"a part of {self.size_bytes} bytes has no first {first_bytes}")
        return Extent(self.memory, self.offset_bytes + first_bytes, self.size_bytes - first_bytes)

    def pieces(self) -> Iterator[memoryview]:
        """Yield its bytes."""
        end_bytes = self.offset_bytes + self.size_bytes
        for at in range(self.offset_bytes, end_bytes, _READ_BYTES):
            yield memoryview(os.pread(self.memory.descriptor, min(_READ_BYTES, end_bytes - at), at))

    def copied(self, claim: MemoryClaim) -> "Extent":
        """Return the same bytes in new memory."""
        memory = Memory(claim)
        self.append_to(memory, claim)
        return Extent(memory, 0, self.size_bytes)

    def append_to(self, out: Memory, claim: MemoryClaim) -> None:
        """Write its bytes after those that `out` has."""
        at, end_bytes = self.offset_bytes, self.offset_bytes + self.size_bytes
        while at < end_bytes:
            count = os.sendfile(
                out.descriptor, self.memory.descriptor, at, min(_COPIED_BYTES, end_bytes - at)
            )
            if not count:
                raise OSError(errno.EINVAL, "a part ends beyond its memory")
            at += count
            claim.filled(count)


class Parts(NamedTuple):
    """What a rank needs to load one slot."""

    common: Extent
    slot: Extent
    omitted_bytes: tuple[int, int] = (0, 0)  #: at the start of each: other nodes have those entries

    @property
    def file_bytes(self) -> int:
        return FILE_HEAD.size + self.common.size_bytes + self.slot.size_bytes

    def as_file(self) -> Extent:
        """Return what `slot_format.read` takes. Raises `OSError`."""
        claim = MemoryClaim(self.file_bytes, "the slot")
        file = Memory()
        os.write(file.descriptor, FILE_HEAD.pack(FILE_MARK, self.common.size_bytes, *self.omitted_bytes))
        self.common.append_to(file, claim)
        self.slot.append_to(file, claim)
        return Extent(file, 0, self.file_bytes)


async def received(pieces: AsyncIterable[bytes], size_bytes: int, claim: MemoryClaim) -> Extent:
    """Return a request's body. Raises `OSError`, or `Refused` if it has another size."""
    memory = Memory(claim)
    count_bytes = 0
    with open(memory.descriptor, "wb", closefd=False) as file:
        async for piece in pieces:
            count_bytes += len(piece)
            if count_bytes > size_bytes:
                break
            claim.filled(file.write(piece))
    if count_bytes != size_bytes:
        raise Refused("bad-request", f"received {count_bytes} of {size_bytes} bytes")
    return Extent(memory, 0, size_bytes)


class Room:
    """The memory for copies that only save time. Thread-safe."""

    def __init__(self) -> None:
        self._claimed: dict[object, int] = {}
        self._closed_until_s = -math.inf

    @property
    def used_bytes(self) -> int:
        return sum(self._claimed.copy().values())

    @property
    def is_open(self) -> bool:
        """Whether large copies may be made."""
        return time.monotonic() >= self._closed_until_s

    def claim(self, size_bytes: int) -> MemoryClaim:
        """Return a claim, which counts as used for as long as anything refers to it. Raises `OSError`."""
        claim = MemoryClaim(size_bytes, "a copy of a slot", is_optional=True)
        key = object()
        self._claimed[key] = size_bytes
        weakref.finalize(claim, self._claimed.pop, key, None)
        if size_bytes >= SMALL_BYTES and not self._fits(size_bytes):
            del self._claimed[key]
            raise OSError(
                errno.ENOMEM, f"there is no room for a copy of {size_bytes / 1e6:,.0f} MB of a slot"
            )
        return claim

    def close_for_a_while(self) -> None:
        """Refuse large copies, since the job has needed their memory."""
        self._closed_until_s = time.monotonic() + _RELIEF_S

    def _fits(self, new_bytes: int) -> bool:
        limit_bytes, free_bytes = limit_and_free_bytes()
        used_bytes = self.used_bytes
        allowed_bytes = min(
            SLOTS_LIMIT_SHARE * limit_bytes, SLOTS_FREE_SHARE * (free_bytes + used_bytes - new_bytes)
        )
        return self.is_open and used_bytes <= allowed_bytes
