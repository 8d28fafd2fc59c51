"""Write a snapshot as a checkpoint's shard, so that a job of another size can resume from it.

A snapshot does not say where its tensors lie in the whole model. A surviving rank knows that for every rank,
so it also converts the snapshots of dead ones.
"""

import contextlib

from msgspec.structs import replace

from gridagent import wire
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.saving import WAIT_TIMEOUT_S
from gridagent.train.checkpoint.shards import Placement
from gridagent.train.checkpoint.staging import Stager, StagingBuffer
from gridagent.train.checkpoint.writer import CheckpointWriter
from gridagent.train.rank.inventory import RankState, StateEntry
from gridagent.train.rank.runtime import Runtime
from gridagent.train.transport import partial


class SnapshotPlacement(Placement):
    """Has a shard store what its snapshot holds. `sharers`: by category, as in the snapshot's head."""

    def __init__(self, state: RankState, rank: int, world_size: int, sharers: dict[str, list[int]]) -> None:
        super().__init__(state, rank, world_size)
        self._others = {category: sorted(set(ranks) - {rank}) for category, ranks in sharers.items()}
        self.needs.update(*self._others.values())

    def place(self, entry: StateEntry) -> tuple[wire.Item, bool, bool]:
        item, _, _ = super().place(entry)
        if partial.is_trained(entry):
            item = replace(item, sharers=self._others.get(entry.category, []))
        return item, False, True


def write_shard(
    runtime: Runtime, shard: wire.Shard, head: partial.Head, entries: dict[str, StateEntry]
) -> None:
    """Write a snapshot to the node's first tier. For the training thread of a blocked rank.

    Raises `CheckpointError`, or `OSError` if the host's memory is too small.
    """
    placement = SnapshotPlacement(runtime.state, shard.rank, shard.world_size, head.sharers)
    stager = Stager(list(entries.values()), placement, overlap=False)
    stager.buffer = StagingBuffer(stager.size_bytes)
    server = runtime.agent.request("vault", {}, WAIT_TIMEOUT_S)
    with contextlib.closing(RpcConnection(server)) as connection:
        try:
            CheckpointWriter(lambda: connection, stager, shard, tiers=[]).start().result()
        except Exception as error:
            raise CheckpointError(str(error)) from error
