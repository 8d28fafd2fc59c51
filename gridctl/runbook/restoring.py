"""Decide which shards of a checkpoint each node is given, and how long it may read them. Pure."""

from collections import defaultdict
from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from gridagent.wire import OPERATION_S_MAX, Copy, Release, Terms
from gridctl.errors import Refused
from gridctl.model.fleet import Node, shared_store
from gridctl.model.recovery.checkpoints import Checkpoint
from gridctl.runbook.swap.selection import status_of

#: Read timeout: a base time plus one second per `_READ_BYTES`, capped. Released keys are valid as long.
_READ_S, _READ_BYTES = 600.0, 20e6
#: One core decrypts no faster, and a verification reads everything at least twice.
_VERIFIED_BYTES_PER_S = 1.4e9 / 2
#: What a request holds besides its release.
_REQUEST_BYTES = 16 << 10


class Shares:
    """Cuts a checkpoint down to what some ranks need, so that a release does not grow with the job."""

    def __init__(self, checkpoint: Checkpoint, world_size: int) -> None:
        self._checkpoint = checkpoint
        self._copies: dict[int, list[Copy]] = defaultdict(list)
        for copy in checkpoint.copies:
            self._copies[copy.shard.rank].append(copy)
        is_recorded = all(copy.shard.needs is not None for copy in checkpoint.copies)
        self._may_cut = is_recorded and world_size == checkpoint.world_size

    def of(self, node: Node, ranks: Collection[int]) -> Checkpoint:
        """Return it with the copies of these ranks, of those that store their items, and of rank 0."""
        if not self._may_cut:
            return self._checkpoint
        needed = {0, *ranks}
        needed |= {other for rank in ranks for c in self._copies[rank][:1] for other in c.shard.needs or ()}
        return replace(self._checkpoint, copies=[c for rank in sorted(needed) for c in self._copies[rank]])


def read_s(checkpoint: Checkpoint) -> float:
    """Return how long a node may take to load or verify the checkpoint."""
    return min(_READ_S + sum(checkpoint.bytes.values()) / _READ_BYTES, OPERATION_S_MAX)


def check_verifiable(checkpoint: Checkpoint) -> None:
    """Raise `Refused` if a verification would surely time out, and so mark a good checkpoint as failed."""
    if (size_bytes := sum(checkpoint.bytes.values())) / _VERIFIED_BYTES_PER_S > OPERATION_S_MAX:
        raise Refused(
            "not-possible",
            f"{checkpoint.id} has {size_bytes / 1e12:,.1f} TB, more than one process can verify in an hour:"
            " a restore checks it on all ranks",
        )


def release_of(share: Checkpoint, terms: Terms, wrapped_keys: str, nodes: Mapping[str, Node]) -> Release:
    """Return the release of a checkpoint, or a share of it. Raises `Refused` if it is too long to send."""
    node, ranks = nodes[terms.node], [shard.rank for shard in share.shards]
    share = replace(share, copies=[_nearest(copy, node, nodes) for copy in share.copies])
    places = share.shard_locations({copy.holder: nodes[copy.holder].url for copy in share.copies})
    release = Release(terms, wrapped_keys, places, ranks if len(ranks) < share.world_size else [])
    accepted_bytes = status_of(node).request_bytes_max - _REQUEST_BYTES
    if (size_bytes := len(msgspec.json.encode(release))) > accepted_bytes:
        raise Refused(
            "not-possible",
            f"the keys and places of {len(release.shards)} shards take {size_bytes} bytes, and {node.name}"
            f" accepts {accepted_bytes}: restore on as many ranks and the same mesh as wrote the checkpoint,"
            " with this version of gridagent",
        )
    return release


def _nearest(copy: Copy, reader: Node, nodes: Mapping[str, Node]) -> Copy:
    """Have a node read a shared folder itself if it mounts it, and else through the node that listed it."""
    if copy.tier == "shared" and shared_store(reader) == shared_store(nodes[copy.holder]):
        return replace(copy, holder=reader.name)
    return copy
