"""A DCP `StorageWriter` that passes each staged chunk to the checkpoint server while it hashes the next."""

import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from msgspec.structs import replace
from torch.distributed.checkpoint.storage import WriteResult

from gridagent.checkpoint.rpc import Line, give_way
from gridagent.train.checkpoint.shards import CHUNK_BYTES, digest_of, hashes_of
from gridagent.train.checkpoint.staging import SMALL_BYTES, Stager, part_of
from gridagent.train.state.hashes import hash_of
from gridagent.wire import Chunk, Item, Shard

#: The server's timeout for a checkpoint: this many seconds, plus one per this many bytes.
_PATIENCE_S, _PATIENCE_BYTES = 120.0, 5e6


class VaultWriter(dcp.StorageWriter):
    """Writes one shard. `connect` returns the server connection; `tiers` are the targets besides the disk."""

    def __init__(self, connect: Callable[[], Line], stager: Stager, shard: Shard, tiers: list[str]) -> None:
        self._connect, self._stager, self._shard, self._tiers = connect, stager, shard, tiers
        self.troubles: list[str] = []  #: errors of the other tiers, as the server reports them

    def start(self) -> Future[Any]:
        """Start the save. Returns once training may continue up to the next optimizer step."""
        planner = dcp.DefaultSavePlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
        begun: Any = dcp.async_save(
            {}, storage_writer=self, planner=planner, async_stager=self._stager, no_dist=True
        )
        written: Future[Any] = begun.upload_completion
        return written

    def write_data(
        self, plan: dcp.SavePlan, planner: dcp.SavePlanner
    ) -> torch.futures.Future[list[WriteResult]]:
        give_way()
        items, self._line = self._stager.items, self._connect()
        shared = [item for _, item in sorted(items.items()) if item.checksum]
        replicas = digest_of(f"{i.name} {i.offset}" for i in shared), digest_of(i.checksum for i in shared)
        shard = replace(self._shard, replicas=replicas)
        self._line.call("begin", [shard], type(None), files=[self._stager.room.file])
        planned = {write.index.fqn: write.index for write in plan.items}
        for chunk in self._chunks([item for item in items.values() if item.name in planned]):
            self._line.call("put", [[chunk]], type(None))
        done: torch.futures.Future[list[WriteResult]] = torch.futures.Future()
        done.set_result([WriteResult(index, items[name].bytes, None) for name, index in planned.items()])
        return done

    def finish(self, metadata: dcp.Metadata, results: list[list[WriteResult]]) -> None:
        items, timeout_s = (
            list(self._stager.items.values()),
            _PATIENCE_S + self._stager.size_bytes / _PATIENCE_BYTES,
        )
        self.troubles = self._line.call("commit", [items, self._tiers], list[str], timeout_s)

    def _chunks(self, items: list[Item]) -> Iterator[Chunk]:
        """Yield the chunks. A large item gets its own, so that it is not written again if unchanged."""
        view, by = self._stager.room.view, self._shard.order.hash

        def company(item: Item) -> tuple[str, int | str]:
            return part_of(item), item.at // CHUNK_BYTES if item.bytes < SMALL_BYTES else item.name

        for (part, _), group in itertools.groupby(items, company):
            members = list(group)
            at, end = members[0].at, members[-1].at + members[-1].bytes
            if members[0].bytes < SMALL_BYTES:
                for item in members:
                    self._hashed(item, list(hashes_of(view[item.at : item.at + item.bytes], by)))
                if end > at:
                    yield Chunk(part, at, end - at, hash_of(view[at:end], by))
            else:
                hashes = []
                for start, digest in zip(
                    range(at, end, CHUNK_BYTES), hashes_of(view[at:end], by), strict=True
                ):
                    hashes.append(digest)
                    yield Chunk(part, start, min(CHUNK_BYTES, end - start), digest)
                self._hashed(members[0], hashes)

    def _hashed(self, item: Item, hashes: list[str]) -> None:
        self._stager.items[item.name] = replace(item, digest=digest_of(hashes))

    # Required by DCP, and unused here.

    def reset(self, checkpoint_id: Any = None) -> None:
        pass

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        pass

    def prepare_local_plan(self, plan: dcp.SavePlan) -> dcp.SavePlan:
        return plan

    def prepare_global_plan(self, plans: list[dcp.SavePlan]) -> list[dcp.SavePlan]:
        return plans

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: Any) -> bool:
        return False
