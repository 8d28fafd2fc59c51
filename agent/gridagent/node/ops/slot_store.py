"""Hold the memory of the ranks' slots, so that it outlives their processes. See `slot_memory.py`.

Slots are not encrypted. Their memory has no name, so only the job's ranks and this agent can reach it.
"""

import contextlib
import fcntl
import math
import os
import secrets
from collections.abc import Collection
from io import FileIO
from typing import NamedTuple

from gridagent.common.local import slot_memory
from gridagent.common.local.slot_memory import HEADER_BYTES, SendingOrder, Slot
from gridagent.errors import OpFailed
from gridagent.node.ops.slot_copies import LARGE_KEPT, SlotCopies, WantedSlots
from gridagent.node.ops.slot_parts import Extent, Memory, Parts, Room
from gridagent.wire import RankStatus, Snapshot
from gridagent.wire.protection import SLOT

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


class Reading(NamedTuple):
    """The header of a rank's slots at one moment."""

    lineage: str  #: changes with the common part, and when the rank disowns its slots
    common: Extent
    slots: list[Slot]  #: the whole ones
    order: SendingOrder


class Staged(NamedTuple):
    """The agent's own copy of a slot, which the rank cannot overwrite."""

    lineage: str
    slot: Slot
    copy: Extent
    sent: Extent  #: of `copy`: what no other node has


class RankSlots:
    """One rank's memory. Methods raise `OSError`, and any thread may call them."""

    def __init__(self, series: str, user: JobUser, writer: str) -> None:
        self.series = series
        self.user = user
        self.loads = 0
        self.until_s = math.inf  #: monotonic
        self.writer = writer  #: the session
        self.kept: list[Staged] = []  #: the last slots that were sent, if the rank overwrites them too soon
        self._memory = Memory()
        self._name = secrets.token_hex(8)
        self.descriptor = self._memory.descriptor

    def read(self) -> Reading:
        """Read the header. A guest may have written any numbers."""
        header = slot_memory.read_header(self.descriptor)
        common_bytes = header.common_bytes
        found = os.fstat(self.descriptor)
        slots = [
            slot
            for slot in header.slots()
            if min(slot) >= 0 and 0 <= common_bytes <= slot.offset_bytes - HEADER_BYTES
            if slot.offset_bytes + slot.size_bytes <= _allocated_bytes(found)
        ]
        common = Extent(self._memory, HEADER_BYTES, common_bytes)
        return Reading(f"{self._name}.{header.withdrawals}.{common_bytes}", common, slots, header.order)

    def offered(self, reading: Reading) -> dict[tuple[int, int], Parts]:
        """Return the slots that a recovery may use, by generation and step."""
        kept = self.kept if reading.slots else []  # only a rank with slots looks for what they have missed
        extents = {one.slot: one.copy for one in kept if one.lineage == reading.lineage}
        extents |= {slot: self._extent(slot) for slot in reading.slots}
        return {(slot.generation, slot.step): Parts(reading.common, one) for slot, one in extents.items()}

    def stage(self, reading: Reading, slot: Slot, room: Room) -> Staged | None:
        """Copy a slot out of the rank's reach. Return None if the rank was faster."""
        order = reading.order
        usable = [one for one in self.kept if one.lineage == reading.lineage and order.is_rare]
        self.kept = usable[1 - LARGE_KEPT :]
        del usable  # the oldest makes room
        omitted_bytes = 0 if order.is_rare else order.doubled_slot_bytes
        source = self._extent(slot).without(omitted_bytes)
        copy = source.copied(room.claim(source.size_bytes))
        now = self.read()
        if now.lineage != reading.lineage or slot not in now.slots:
            return None
        staged = Staged(reading.lineage, slot, copy, copy.without(order.doubled_slot_bytes - omitted_bytes))
        if order.is_rare:
            self.kept = [*self.kept, staged]
        return staged

    def _extent(self, slot: Slot) -> Extent:
        return Extent(self._memory, slot.offset_bytes, slot.size_bytes)


class SlotStore:
    """One memory for each rank of a series, and all copies of slots. Methods raise `OSError`."""

    def __init__(self) -> None:
        self._held: dict[tuple[str, int], RankSlots] = {}
        self.room = Room()
        self.copies = SlotCopies(self.room)
        self.wanted = WantedSlots()

    @property
    def series(self) -> set[str]:
        return {held.series for held in self._held.values()}

    def create(self, first: Snapshot, user: JobUser, writer: str) -> FileIO:
        """Return new memory of `first.bytes` for a rank, in place of its last. It takes no page yet."""
        if not HEADER_BYTES <= first.bytes < 1 << 62:
            raise OpFailed(f"slots cannot have {first.bytes} bytes")
        held = RankSlots(first.series, user, writer)
        os.ftruncate(held.descriptor, first.bytes)
        fcntl.fcntl(
            held.descriptor, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SEAL
        )
        # The rank has gone on from whatever its earlier series hold.
        self._held = {key: one for key, one in self._held.items() if (one.user, key[1]) != (user, first.rank)}
        self._held[first.series, first.rank] = held
        return FileIO(os.dup(held.descriptor), "r+")

    def of_rank(self, series: str, rank: int) -> RankSlots | None:
        """Return a rank's memory. Any thread may call this."""
        return self._held.get((series, rank))

    def listed(self, series: str) -> list[Snapshot]:
        """Return the whole slots of a series: those of this node's ranks, and the copies of other nodes'."""
        own = [
            Snapshot(series, rank, generation, step, SLOT, parts.file_bytes)
            for (of, rank), held in self._held.items()
            if of == series and held.loads < _LOADS_MAX
            for (generation, step), parts in held.offered(held.read()).items()
        ]
        return own + self.copies.listed(series)

    def open_left(self, wanted: Snapshot, user: JobUser, *, is_own: bool) -> FileIO:
        """Return a rank's memory, for a restarted rank of the same job to read. Raises `OpFailed` too."""
        held = self._held.get((wanted.series, wanted.rank))
        if held is None or held.user != user:
            raise OpFailed("this job has no such slots here")
        held.loads += is_own
        return FileIO(f"/proc/self/fd/{held.descriptor}")

    def as_file(self, wanted: Snapshot) -> Extent:
        """Return a listed slot as a file. Raises `OpFailed` if it is gone, or was overwritten meanwhile."""
        if wanted.sender:
            return self.copies.parts(wanted).as_file()
        boundary = (wanted.epoch, wanted.step)
        if (held := self.of_rank(wanted.series, wanted.rank)) is not None:
            before = held.read()
            parts = held.offered(before).get(boundary)
            if parts is not None and parts.file_bytes == wanted.bytes:
                file = parts.as_file()
                after = held.read()
                if after.lineage == before.lineage and held.offered(after).get(boundary) == parts:
                    return file
        raise OpFailed(f"the slot of step {wanted.step} is no longer stored: plan again")

    def keep_only(self, chosen: Snapshot) -> None:
        """Drop the copies that a recovery from this slot or snapshot leaves unused. It may need the room."""
        self.copies.keep_only(chosen)
        for held in self._held.values():
            if held.series == chosen.series:
                held.kept = [one for one in held.kept if one.slot.step == chosen.step]

    def held_bytes(self) -> int:
        """Return the memory that the ranks' slots take."""
        return sum(_allocated_bytes(os.fstat(held.descriptor)) for held in self._held.values())

    def give_back_copies(self) -> None:
        """Drop what only the loss of a node needs."""
        self.room.close_for_a_while()
        self.copies.free()
        for held in self._held.values():
            held.kept = []

    def give_back(self) -> None:
        """Drop all slots, and have their ranks free the memory."""
        for held in self._held.values():
            with contextlib.suppress(OSError):
                slot_memory.revoke(held.descriptor)
        self._held = {}
        self.copies.free()
        self.wanted.free()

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
        self.copies.drop_unused(ranks, now_s)
        self.wanted.drop_unused(now_s)

    def free(self, series: str) -> None:
        """Drop the slots of a series."""
        self._held = {key: held for key, held in self._held.items() if key[0] != series}
        self.copies.free(series)
        self.wanted.free(series)


def _has_replaced(rank: RankStatus, held: RankSlots) -> bool:
    """A rank that has yet to notice a death still trains, in the generation of the slots."""
    if rank.protection.resuming or rank.protection.sessionless:
        return False
    protection = rank.protection
    orders = (protection.replication, protection.saving and protection.saving.order)
    series = {order.series for order in orders if order}
    if held.series not in series:
        return bool(series)
    return all(slot.generation < rank.epoch for slot in held.read().slots)


def _allocated_bytes(found: os.stat_result) -> int:
    return min(found.st_size, found.st_blocks * _BLOCK_BYTES)
