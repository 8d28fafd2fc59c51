"""Keep the slots that other nodes send: for the loss of such a node, or for a rank here to load."""

import asyncio
import math
import time
from collections.abc import AsyncIterable, Collection
from io import FileIO

from gridagent.common.host.memory import SMALL_BYTES, MemoryClaim
from gridagent.common.local.slot_memory import SLOT_COUNT
from gridagent.errors import OpFailed, Refused
from gridagent.node.ops.slot_parts import Extent, Parts, Room, received
from gridagent.wire import RankStatus, Snapshot
from gridagent.wire.owner import Owner
from gridagent.wire.protection import SLOT, SlotPart

#: Of each rank, with the one that arrives. Another rank's newest may still be on its way.
LARGE_KEPT = 2
#: Small ones cover all steps of which the other ranks have slots.
_SMALL_KEPT = SLOT_COUNT + 1
#: Copies stay this long once their job has no rank here, or has gone on in a later generation.
_UNUSED_S = 60.0
#: A recovery that has not loaded its slot by then has failed.
_WANTED_S = 3600.0


class _Copies:
    """Those of one rank. All have one lineage, and so one common part."""

    def __init__(self, first: SlotPart, common: Extent) -> None:
        self.first = first
        self.common = common
        self.slots: dict[tuple[int, int], Parts] = {}  #: by generation and step
        self.until_s = math.inf  #: monotonic


class SlotCopies:
    """What this node keeps as a buddy. For the event loop."""

    def __init__(self, room: Room) -> None:
        self._room = room
        self._copies: dict[tuple[str, str, int], _Copies] = {}  #: by series, sender and rank

    async def receive(self, sender: str, part: SlotPart, pieces: AsyncIterable[bytes]) -> None:
        """Keep a part once it is whole. Raises `OSError` or `Refused`."""
        key = (part.series, sender, part.rank)
        if not part.step:
            self._copies.pop(key, None)
            if part.bytes:
                self._copies[key] = _Copies(part, await self._received(part, pieces))
            return
        copies = self._copies.get(key)
        if copies is None or copies.first.lineage != part.lineage:
            raise Refused("not-found", f"the common part of rank {part.rank}'s slots is not here")
        is_small = part.bytes < SMALL_BYTES
        newest = sorted(copies.slots, reverse=True)
        dropped = [copies.slots.pop(old) for old in newest[(_SMALL_KEPT if is_small else LARGE_KEPT) - 1 :]]
        if not is_small:
            await asyncio.to_thread(dropped.clear)  # freeing gigabytes takes a while
        slot = await self._received(part, pieces)
        omitted_bytes = (copies.first.omitted_bytes, part.omitted_bytes)
        copies.slots[part.epoch, part.step] = Parts(copies.common, slot, omitted_bytes)

    async def _received(self, part: SlotPart, pieces: AsyncIterable[bytes]) -> Extent:
        return await received(pieces, part.bytes, self._room.claim(part.bytes))

    def listed(self, series: str) -> list[Snapshot]:
        """Return the copies of a series, each with the node that has sent it."""
        return [
            Snapshot(series, rank, epoch, step, SLOT, parts.file_bytes, sender)
            for (of, sender, rank), copies in self._copies.items()
            if of == series
            for (epoch, step), parts in copies.slots.items()
        ]

    def parts(self, wanted: Snapshot) -> Parts:
        """Return a copy that `listed` has named. Raises `OpFailed` if it is gone."""
        copies = self._copies.get((wanted.series, wanted.sender, wanted.rank))
        parts = copies.slots.get((wanted.epoch, wanted.step)) if copies else None
        if parts is None or parts.file_bytes != wanted.bytes:
            raise OpFailed(f"the slot of step {wanted.step} is no longer stored: plan again")
        return parts

    def keep_only(self, chosen: Snapshot) -> None:
        """Drop the series' copies of other steps."""
        boundary = (chosen.epoch, chosen.step)
        for (series, _, _), copies in self._copies.items():
            if series == chosen.series:
                copies.slots = {at: parts for at, parts in copies.slots.items() if at == boundary}

    def drop_unused(self, ranks: Collection[RankStatus], now_s: float) -> None:
        """Drop what no recovery is likely to need."""
        generations = {
            (order.series, rank.epoch)
            for rank in ranks
            if rank.state in ("training", "standing") and (order := rank.protection.replication)
        }
        for (series, _, _), copies in self._copies.items():
            epochs = {epoch for epoch, _ in copies.slots} | {copies.first.epoch}
            is_used = (series, max(epochs)) in generations
            copies.until_s = math.inf if is_used else min(copies.until_s, now_s + _UNUSED_S)
        self._copies = {key: copies for key, copies in self._copies.items() if now_s < copies.until_s}

    def free(self, series: str | None = None) -> None:
        """Drop the copies of a series, or all. Any thread may call this."""
        self._copies = {key: one for key, one in self._copies.copy().items() if series not in (None, key[0])}


class _Wanted:
    def __init__(self, file: Extent) -> None:
        self.file = file
        self.readers: list[Owner | None] = []
        self.until_s = time.monotonic() + _WANTED_S


class WantedSlots:
    """The slots that a recovery has fetched for ranks of this node. For the event loop."""

    def __init__(self) -> None:
        self._wanted: dict[tuple[str, int], _Wanted] = {}  #: by series and rank

    def put(self, slot: Snapshot, file: Extent) -> None:
        """Keep a file until its rank takes it."""
        self._wanted[slot.series, slot.rank] = _Wanted(file)

    async def receive(self, slot: Snapshot, pieces: AsyncIterable[bytes]) -> None:
        """`put` what another node sends. Raises `OSError` or `Refused`."""
        self.drop(slot)
        self.put(slot, await received(pieces, slot.bytes, MemoryClaim(slot.bytes, "the slot")))

    def hand_over(self, slot: Snapshot, owner: Owner | None) -> None:
        """Let this user take the slot, as an operator has ordered."""
        if wanted := self._wanted.get((slot.series, slot.rank)):
            wanted.readers = [owner]

    def take(self, slot: Snapshot, owner: Owner | None) -> FileIO:
        """Return a slot's file, once. Raises `OpFailed` or `OSError`."""
        wanted = self._wanted.get((slot.series, slot.rank))
        if wanted is None or owner not in wanted.readers:
            raise OpFailed("no such slot was fetched for this process")
        self.drop(slot)
        return FileIO(f"/proc/self/fd/{wanted.file.memory.descriptor}")

    def drop(self, slot: Snapshot) -> None:
        """Drop what was fetched for this rank before."""
        self._wanted.pop((slot.series, slot.rank), None)

    def drop_unused(self, now_s: float) -> None:
        """Drop what failed recoveries have left."""
        self._wanted = {key: wanted for key, wanted in self._wanted.items() if now_s < wanted.until_s}

    def free(self, series: str | None = None) -> None:
        """Drop the slots of a series, or all. Any thread may call this."""
        self._wanted = {key: one for key, one in self._wanted.copy().items() if series not in (None, key[0])}
