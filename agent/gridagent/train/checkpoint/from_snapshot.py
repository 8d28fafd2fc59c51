"""Write a snapshot or a slot as a checkpoint's shard: for a job of another size, or for one that must end.

Neither says where its tensors lie in the whole model. A surviving rank knows that for every rank, so it also
converts the snapshots and slots of dead ones.
"""

import contextlib
import mmap
from collections.abc import Collection, Iterable
from io import FileIO
from typing import Any

from msgspec.structs import replace

from gridagent import wire
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.saving import WAIT_TIMEOUT_S, CheckpointSaver
from gridagent.train.checkpoint.shards import Layout, Placement
from gridagent.train.checkpoint.staging import Stager, StagingBuffer
from gridagent.train.checkpoint.writer import CheckpointWriter
from gridagent.train.rank.inventory import RankState, StateEntry
from gridagent.train.rank.runtime import Runtime
from gridagent.train.slots.slot_format import MappedSlot
from gridagent.train.state.shares import SHARES
from gridagent.train.transport import partial


class SnapshotPlacement(Placement):
    """Has a shard store what its snapshot or slot holds.

    Args:
        sharers: by category, as in the snapshot's head.
        unchecked: see `Item.is_unchecked`.
    """

    def __init__(
        self,
        state: RankState | Layout,
        shard: wire.Shard,
        sharers: dict[str, list[int]],
        unchecked: Collection[str] = (),
    ) -> None:
        super().__init__(state, shard.rank, shard.world_size)
        self._others = {category: sorted(set(ranks) - {shard.rank}) for category, ranks in sharers.items()}
        self._unchecked = unchecked
        self.needs.update(*self._others.values())

    def place(self, entry: StateEntry) -> tuple[wire.Item, bool, bool]:
        item, _, _ = super().place(entry)
        if partial.is_trained(entry):
            sharers = self._others.get(entry.category, [])
            item = replace(item, sharers=sharers, is_unchecked=entry.name in self._unchecked)
        return item, False, True


def write_shard(
    runtime: Runtime, shard: wire.Shard, head: partial.Head, entries: dict[str, StateEntry]
) -> None:
    """Write a snapshot to the node's first tier. For the training thread of a blocked rank.

    Raises `CheckpointError`, or `OSError` if the host's memory is too small.
    """
    stager = _staged(entries.values(), SnapshotPlacement(runtime.state, shard, head.sharers))
    _write(runtime, stager, shard, tiers=[])


def write_slot(
    runtime: Runtime, saver: CheckpointSaver, file: FileIO, wanted: wire.Snapshot, step_s: float
) -> None:
    """Write any rank's slot to all tiers of the schedule. `file` has that rank's slots.

    It touches neither the live state nor the device, so it runs in any thread, whatever training does.
    Raises `CheckpointError`, `StateError` and `OSError`.
    """
    if (outline := saver.outline) is None or (status := saver.status) is None:
        raise CheckpointError("the job takes no checkpoints")
    slot = MappedSlot(memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)), wanted)
    shard = replace(
        saver.describe(status.order, wanted.step, outline.caveats),
        rank=wanted.rank,
        epoch=wanted.epoch,
        t_unix_s=slot.record.t_unix_s,
        step_s=step_s,
        is_from_slot=True,
    )
    frozen = {entry.name for entry, _ in slot.common.frozen}
    placement = SnapshotPlacement(outline.layout, shard, slot.common.sharers, frozen)
    stager = _staged((entry for entry in slot.entries().values() if entry.name != SHARES), placement)
    if not slot.is_whole:
        raise CheckpointError(f"rank {wanted.rank}'s slot of step {wanted.step} was overwritten meanwhile")
    tiers = [tier for tier in wire.FURTHER_TIERS if getattr(shard.order.schedule, f"{tier}_each")]
    models = b"" if wanted.rank else saver.models
    _write(runtime, stager, shard, tiers=tiers, waits_for_copies=True, finite=saver.finite, models=models)


def _staged(entries: Iterable[StateEntry], placement: Placement) -> Stager:
    stager = Stager(list(entries), placement, overlap=False)
    stager.buffer = StagingBuffer(stager.size_bytes)
    stager.stage_from_host()
    return stager


def _write(runtime: Runtime, stager: Stager, shard: wire.Shard, **options: Any) -> None:
    server = runtime.agent.request("vault", {}, WAIT_TIMEOUT_S)
    with contextlib.closing(RpcConnection(server)) as connection:
        try:
            CheckpointWriter(lambda: connection, stager, shard, **options).write_staged()
        except Exception as error:
            raise CheckpointError(str(error)) from error
