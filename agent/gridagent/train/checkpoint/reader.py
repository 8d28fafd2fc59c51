"""A DCP `StorageReader` over ranks' manifests. DCP's planner maps the stored pieces to this rank's."""

import bisect
import math
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from msgspec.structs import replace
from torch import Tensor
from torch.distributed.checkpoint.metadata import MetadataIndex, TensorProperties

from gridagent.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.host.memory import MemoryClaim
from gridagent.train.checkpoint.shards import Piece, box_of, dtype_of, global_shape
from gridagent.train.state.hashes import hash_of
from gridagent.train.state.packing import memory_of
from gridagent.wire import NEEDS_ALL_SHARDS, Item, Manifest

#: Timeout for one chunk, for which the server may have to try every location in turn.
_CHUNK_S = 900.0


def key_of(item: Item, rank: int) -> str:
    """Return the item's key among the items of all ranks."""
    return item.name if item.whole is not None else f"{rank}:{item.name}"


def _with_shared_items(manifests: list[Manifest]) -> dict[int, Manifest]:
    """Return the manifests by rank, each with the items that other ranks store for it."""
    shared = defaultdict(list)
    for manifest in manifests:
        for item in manifest.items:
            for rank in item.sharers:
                shared[rank].append(replace(item, at=-1, sharers=[]))
    return {one.shard.rank: replace(one, items=[*one.items, *shared[one.shard.rank]]) for one in manifests}


class _Planner(dcp.DefaultLoadPlanner):
    def set_up_planner(self, state_dict: Any, metadata: Any = None, is_coordinator: bool = False) -> None:
        super().set_up_planner({}, metadata, is_coordinator)  # it would drop values that are not tensors
        self.state_dict = state_dict

    def lookup_tensor(self, index: MetadataIndex) -> Tensor:
        piece: Piece = self.state_dict[index.fqn]
        return piece.tensor


class ChunkReader(dcp.StorageReader):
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

    def load(self, pieces: dict[str, Piece], claim: MemoryClaim | None = None) -> None:
        """Fill every element of the pieces' tensors."""
        self._wanted = {key: piece for key, piece in pieces.items() if piece.tensor.numel()}
        self._claim = claim
        for key in self._wanted.keys() - self.stored.keys():
            self.require_all(f"another rank stores {key}")
        planner = _Planner(flatten_state_dict=False, flatten_sharded_tensors=False)
        try:
            dcp.load(dict(self._wanted), storage_reader=self, planner=planner, no_dist=True)
        except dcp.CheckpointException as error:
            raise CheckpointError(str(error.failures[0][0])) from error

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

    def read_metadata(self, *args: Any, **kwargs: Any) -> dcp.Metadata:
        return dcp.Metadata(
            {
                key: dcp.TensorStorageMetadata(
                    TensorProperties(dtype=dtype_of(found[0][1])),
                    global_shape(found[0][1]),
                    [box_of(item) for _, item in found],
                )
                for key, found in self.stored.items()
            }
        )

    def prepare_local_plan(self, plan: dcp.LoadPlan) -> dcp.LoadPlan:
        """Check that stored pieces cover every element: DCP would leave the others unchanged."""
        covered: Counter[str] = Counter()
        for read in plan.items:
            covered[read.dest_index.fqn] += math.prod(read.lengths)
        for key, piece in self._wanted.items():
            if covered[key] != piece.tensor.numel():
                self.require_all(f"{key} is sharded differently now")
                raise CheckpointError(
                    f"{covered[key]} of {piece.tensor.numel()} elements of {key} are stored"
                )
        return plan

    def read_data(self, plan: dcp.LoadPlan, planner: dcp.LoadPlanner) -> torch.futures.Future[None]:
        reads = [(*self.stored[r.storage_index.fqn][r.storage_index.index or 0], r) for r in plan.items]
        for rank, item, read in sorted(reads, key=lambda entry: (entry[0], entry[1].at)):
            box = tuple(slice(at, at + n) for at, n in zip(read.storage_offsets, read.lengths, strict=True))
            filled = planner.resolve_tensor(read).copy_(self.tensor(rank, item)[box])
            if self._claim:
                self._claim.filled(filled.nbytes)
        done: torch.futures.Future[None] = torch.futures.Future()
        done.set_result(None)
        return done

    # Required by DCP, and unused here.

    def reset(self, checkpoint_id: Any = None) -> None:
        pass

    def set_up_storage_reader(
        self, metadata: dcp.Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        pass

    def prepare_global_plan(self, plans: list[dcp.LoadPlan]) -> list[dcp.LoadPlan]:
        return plans

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: Any) -> bool:
        return False


class CheckpointReader(ChunkReader):
    """Reads the checkpoint whose keys the checkpoint server holds under `offer`."""

    def __init__(self, connection: RpcConnection, offer: str, tenant: str, verb: str = "manifests") -> None:
        super().__init__(
            connection.call(verb, [offer, tenant], list[Manifest], _CHUNK_S),
            lambda rank, index: connection.call("chunk", [offer, rank, index], bytes, _CHUNK_S),
        )
