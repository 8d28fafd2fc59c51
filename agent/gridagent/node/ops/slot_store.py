"""Hold the memory of the ranks' slots, so that it outlives their processes. See `slot_memory.py`.

Slots are not encrypted. Their memory has no name, so only the job's ranks and this agent can reach it.
"""

import contextlib
import fcntl
import math
import os
import weakref
from collections.abc import Collection
from io import FileIO
from typing import BinaryIO, NamedTuple

from gridagent.common.host.memory import MemoryClaim
from gridagent.common.local import slot_memory
from gridagent.common.local.slot_memory import FILE_HEAD, FILE_MARK, HEADER_BYTES, Slot
from gridagent.errors import OpFailed
from gridagent.wire import RankStatus, Snapshot
from gridagent.wire.protection import SLOT

_PIECE_BYTES = 16 << 20
_BLOCK_BYTES = 512
#: A dead process's slots stay this long, or the second time once its job trains here without it.
_LEFT_S, _REPLACED_S = 900.0, 10.0
#: They may be why a job fails as it starts, so a restart loads them only this often.
_LOADS_MAX = 3


class JobUser(NamedTuple):
    """Whose slots they are."""

    job: str
    tenant: str
    guest: int | None  #: as in `Session`


class _Held:
    """One rank's memory. It is closed once the store has dropped it, and no copy reads it any more."""

    def __init__(self, series: str, user: JobUser, writer: str) -> None:
        self.series = series
        self.user = user
        self.loads = 0
        self.until_s = math.inf  #: monotonic
        self.writer = writer  #: the session
        self.descriptor = os.memfd_create("gridagent-slots", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        weakref.finalize(self, os.close, self.descriptor)


class SlotStore:
    """One memory for each rank of a series. Methods raise `OSError`."""

    def __init__(self) -> None:
        self._held: dict[tuple[str, int], _Held] = {}

    @property
    def series(self) -> set[str]:
        return {held.series for held in self._held.values()}

    def create(self, first: Snapshot, user: JobUser, writer: str) -> FileIO:
        """Return new memory of `first.bytes` for a rank, in place of its last. It takes no page yet."""
        if not HEADER_BYTES <= first.bytes < 1 << 62:
            raise OpFailed(f"slots cannot have {first.bytes} bytes")
        held = _Held(first.series, user, writer)
        os.fchmod(held.descriptor, 0o600)
        os.ftruncate(held.descriptor, first.bytes)
        fcntl.fcntl(
            held.descriptor, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SEAL
        )
        self._held[first.series, first.rank] = held
        return FileIO(os.dup(held.descriptor), "r+")

    def listed(self, series: str) -> list[Snapshot]:
        """Return the whole slots of a series."""
        return [
            Snapshot(series, rank, slot.generation, slot.step, SLOT, _file_bytes(common_bytes, slot))
            for (of, rank), held in self._held.items()
            if of == series and held.loads < _LOADS_MAX
            for common_bytes, slot in _whole_slots(held.descriptor)
        ]

    def open_left(self, wanted: Snapshot, user: JobUser, *, is_own: bool) -> FileIO:
        """Return a rank's memory, for a restarted rank of the same job to read. Raises `OpFailed` too."""
        held = self._held.get((wanted.series, wanted.rank))
        if held is None or held.user != user:
            raise OpFailed("this job has no such slots here")
        held.loads += is_own
        return FileIO(f"/proc/self/fd/{held.descriptor}")

    def copy(self, wanted: Snapshot, out: BinaryIO, claim: MemoryClaim) -> None:
        """Write a slot as a file. Raises `OpFailed` if it is gone, or was overwritten meanwhile."""
        gone = OpFailed(f"the slot of step {wanted.step} is no longer stored: plan again")
        if (held := self._held.get((wanted.series, wanted.rank))) is None:
            raise gone
        for common_bytes, slot in _whole_slots(held.descriptor):
            found = (slot.generation, slot.step, _file_bytes(common_bytes, slot))
            if found == (wanted.epoch, wanted.step, wanted.bytes):
                out.write(FILE_HEAD.pack(FILE_MARK, common_bytes))
                out.flush()
                _copy_range(held.descriptor, HEADER_BYTES, common_bytes, out, claim)
                _copy_range(held.descriptor, slot.offset_bytes, slot.size_bytes, out, claim)
                if (common_bytes, slot) in _whole_slots(held.descriptor):
                    return
        raise gone

    def held_bytes(self) -> int:
        """Return the memory that all slots take."""
        return sum(_allocated_bytes(held.descriptor) for held in self._held.values())

    def give_back(self) -> None:
        """Drop all slots, and have their ranks free the memory."""
        for held in self._held.values():
            with contextlib.suppress(OSError):
                slot_memory.revoke(held.descriptor)
        self._held = {}

    def drop_left(self, ranks: Collection[RankStatus], now_s: float) -> None:
        """Drop what dead processes have left, once no recovery is likely to need it."""
        alive = [rank for rank in ranks if rank.state not in ("lost", "finished")]
        for held in self._held.values():
            of_job = [rank for rank in alive if rank.job == held.user.job]
            if any(rank.session == held.writer or rank.state == "standing" for rank in of_job):
                held.until_s = math.inf
            else:
                is_replaced = any(_has_replaced(rank, held) for rank in of_job)
                held.until_s = min(held.until_s, now_s + (_REPLACED_S if is_replaced else _LEFT_S))
        self._held = {key: held for key, held in self._held.items() if now_s < held.until_s}

    def free(self, series: str) -> None:
        """Drop the slots of a series."""
        self._held = {key: held for key, held in self._held.items() if key[0] != series}


def _has_replaced(rank: RankStatus, held: _Held) -> bool:
    """A rank that has yet to notice a death still trains, in the generation of the slots."""
    if rank.protection.resuming or rank.protection.sessionless:
        return False
    protection = rank.protection
    orders = (protection.replication, protection.saving and protection.saving.order)
    series = {order.series for order in orders if order}
    if held.series not in series:
        return bool(series)
    return all(slot.generation < rank.epoch for _, slot in _whole_slots(held.descriptor))


def _whole_slots(descriptor: int) -> list[tuple[int, Slot]]:
    """Return each with the size of the common part. A guest may have written any numbers."""
    header = slot_memory.read_header(descriptor)
    allocated_bytes = _allocated_bytes(descriptor)
    return [
        (header.common_bytes, slot)
        for slot in header.slots()
        if min(slot) >= 0 and 0 <= header.common_bytes <= slot.offset_bytes - HEADER_BYTES
        if slot.offset_bytes + slot.size_bytes <= allocated_bytes
    ]


def _file_bytes(common_bytes: int, slot: Slot) -> int:
    return FILE_HEAD.size + common_bytes + slot.size_bytes


def _allocated_bytes(descriptor: int) -> int:
    found = os.fstat(descriptor)
    return min(found.st_size, found.st_blocks * _BLOCK_BYTES)


def _copy_range(
    descriptor: int, offset_bytes: int, size_bytes: int, out: BinaryIO, claim: MemoryClaim
) -> None:
    end_bytes = offset_bytes + size_bytes
    while offset_bytes < end_bytes:
        count = os.sendfile(
            out.fileno(), descriptor, offset_bytes, min(_PIECE_BYTES, end_bytes - offset_bytes)
        )
        offset_bytes += count
        claim.filled(count)
