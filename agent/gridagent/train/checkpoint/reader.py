"""The reader of a checkpoint, by its ranks' manifests. DCP maps the stored pieces to this rank's."""

import bisect
import math
from collections import defaultdict
from collections.abc import Callable

import torch
import torch.distributed.checkpoint as dcp
from msgspec.structs import replace
from torch import Tensor
from torch.distributed.checkpoint.metadata import TensorProperties
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list

from gridagent.common.host.memory import MemoryClaim
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.shards import LocalShard, box_of, dtype_of, global_shape
from gridagent.train.state.hashes import hash_of
from gridagent.train.state.packing import memory_of
from gridagent.wire import NEEDS_ALL_SHARDS, Item, Manifest

#: Timeout for one chunk, for which the server may have to try every location in turn.
_CHUNK_S = 900.0


def key_of(item: Item, rank: int) -> str:
    """Return the item's key among the items of all ranks."""
    return item.name if item.whole is not None else f"{rank}:{item.name}"


def _with_shared_items(manifests: list[Manifest]) -> dict[int, Manifest]:
    """Return the manifests by rank, each with the items that other ranks store for it.

    The slots of all replicas have a few parameters in common. Raises `CheckpointError` if those differ.
    """
    items = defaultdict(dict, {one.shard.rank: {item.name: item for item in one.items} for one in manifests})
    for manifest in manifests:
        for item in manifest.items:
            for rank in item.sharers:
                known = items[rank].setdefault(item.name, replace(item, at=-1, sharers=[]))
                if known.digest != item.digest:
                    raise CheckpointError(
                        f"at step {manifest.shard.step}, the replicas differed in {item.name}"
                    )
    return {one.shard.rank: replace(one, items=list(items[one.shard.rank].values())) for one in manifests}


class ChunkReader:
    """Reads a checkpoint. `fetch` returns a decrypted chunk by rank and index. Raises `CheckpointError`."""

    def __init__(self, manifests: list[Manifest], fetch: Callable[[int, int], bytes]) -> None:
        self.manifests = _with_shared_items(manifests)
        self._fetch = fetch
        self.world_size = manifests[0].shard.world_size
        self.stored: dict[str, list[tuple[int, Item]]] = defaultdict(list)  #: by `key_of`: rank and item
        # In a checkpoint that was made from snapshots, several ranks may store the same part of a tensor.
        parts = {
            (key_of(item, user), tuple(item.offset)): (rank, item)
            for rank, manifest in self.manifests.items()
            for item in manifest.items
            if item.at >= 0 and item.bytes
            for user in (rank, *item.sharers)
        }
        for (key, _), part in parts.items():
            self.stored[key].append(part)
        self._last: tuple[tuple[int, int], bytes] = ((-1, -1), b"")

    def require_all(self, why: str) -> None:
        """Raise `CheckpointError` if only some ranks' shards were released."""
        if len(self.manifests) < self.world_size:
            raise CheckpointError(f"{why}: {NEEDS_ALL_SHARDS}")

    def load(self, pieces: dict[str, LocalShard], claim: MemoryClaim | None = None) -> None:
        """Fill every element of the pieces' tensors."""
        wanted = {key: piece for key, piece in pieces.items() if piece.tensor.numel()}
        reads = [
            (*self.stored[key][read.storage_index.index or 0], read, piece.tensor)
            for key, piece in wanted.items()
            for read in self._plan(key, piece)
        ]
        for rank, item, read, tensor in sorted(reads, key=lambda entry: (entry[0], entry[1].at)):
            try:
                stored = self.tensor(rank, item)[_slices(read.storage_offsets, read.lengths)]
                filled = tensor.detach()[_slices(read.dest_offsets, read.lengths)].copy_(stored)
                if claim:
                    claim.filled(filled.nbytes)
            except Exception as error:
                raise CheckpointError(str(error)) from error

    def _plan(self, key: str, piece: LocalShard) -> list[dcp.ReadItem]:
        """Return what to read for a piece, after checking that stored ones cover every element of it."""
        if not (found := self.stored.get(key)):
            self.require_all(f"another rank stores {key}")
            raise CheckpointError(f"{key} is not in the checkpoint")
        first = found[0][1]
        shape = global_shape(first)
        if shape != (wanted := global_shape(piece.item)):
            raise CheckpointError(f"{key} was saved with shape {list(shape)}, and has {list(wanted)} now")
        boxes = [box_of(item) for _, item in found]
        stored = dcp.TensorStorageMetadata(TensorProperties(dtype=dtype_of(first)), shape, boxes)
        reads = create_read_items_for_chunk_list(key, stored, [box_of(piece.item)])
        covered = sum(math.prod(read.lengths) for read in reads)
        if covered != piece.tensor.numel():
            self.require_all(f"{key} is sharded differently now")
            raise CheckpointError(f"{covered} of {piece.tensor.numel()} elements of {key} are stored")
        return reads

    def tensor(self, rank: int, item: Item) -> Tensor:
        """Return the item as `rank` stored it. Each chunk is verified against that rank's hash."""
        found = torch.empty(item.shape, dtype=dtype_of(item), device="cpu")
        rest, at, chunks = memory_of(found), item.at, self.manifests[rank].chunks
        while rest:
            index = bisect.bisect_right(chunks, at, key=lambda chunk: chunk.at) - 1
            part = memoryview(self._chunk(rank, index))[at - chunks[index].at :][: len(rest)]
            if not part:
                raise CheckpointError(f"the end of {item.name} is missing from the chunks of rank {rank}")
            rest[: len(part)] = part
            rest, at = rest[len(part) :], at + len(part)
        return found

    def _chunk(self, rank: int, index: int) -> bytes:
        if self._last[0] != (rank, index):
            chunk = self.manifests[rank].chunks[index]
            content = self._fetch(rank, index)
            if hash_of(content, self.manifests[rank].shard.order.hash) != chunk.digest:
                raise CheckpointError(
                    f"chunk {chunk.name[:16]} of rank {rank} does not match the hash that the rank recorded"
                )
            self._last = ((rank, index), content)
        return self._last[1]


def _slices(offsets: torch.Size, lengths: torch.Size) -> tuple[slice, ...]:
    return tuple(slice(at, at + length) for at, length in zip(offsets, lengths, strict=True))


class CheckpointReader(ChunkReader):
    """Reads the checkpoint whose keys the checkpoint server holds under `offer`."""

    def __init__(self, connection: RpcConnection, offer: str, tenant: str, verb: str = "manifests") -> None:
        super().__init__(
            connection.call(verb, [offer, tenant], list[Manifest], _CHUNK_S),
            lambda rank, index: connection.call("chunk", [offer, rank, index], bytes, _CHUNK_S),
        )
