"""How long nodes take to write their part of a checkpoint."""

from collections.abc import Iterable
from typing import Any

from gridctl.model.fleet import Node
from gridctl.model.recovery.checkpoints import Checkpoint


def slowest_writers(checkpoint: Checkpoint, nodes: Iterable[Node]) -> list[dict[str, Any]]:
    """Return the slowest node of each class, with its time and its bytes.

    A rank's time may be that of the checkpoint before: leaving out late reports would leave out the slow.
    """
    sizes = {copy.shard.rank: sum(copy.shard.bytes.values()) for copy in checkpoint.copies}
    slowest: dict[tuple[str, int], dict[str, Any]] = {}
    for node in nodes:
        times_s = {
            rank.rank: saving.write_s
            for rank in (node.status.ranks if node.status else [])
            if (saving := rank.protection.saving)
            and saving.order.series == checkpoint.series
            and saving.write_s
        }
        if node.status and (size_bytes := sum(sizes.get(rank, 0) for rank in times_s)):
            own = {"node": node.name, "write_s": max(times_s.values()), "bytes": size_bytes}
            kind = (node.status.gpu_model, node.status.gpus)
            slowest[kind] = max(own, slowest.get(kind, own), key=lambda one: one["write_s"])
    return list(slowest.values())
