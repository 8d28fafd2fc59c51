"""Assemble a rank's flat partitions from those that another number of ranks has saved."""

import torch
from msgspec.structs import replace

from gridagent.common.host.memory import MemoryClaim
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.reader import ChunkReader
from gridagent.train.checkpoint.shards import LocalShard, dtype_of
from gridagent.train.rank.inventory import RankState
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import indexed
from gridagent.train.state.partitions import Partition, overlaps
from gridagent.wire import Item


class Repartition:
    """The entries of one rank that an engine has partitioned. Raises `CheckpointError`.

    Args:
        saved: the items of any one rank of the checkpoint.
    """

    def __init__(
        self, reader: ChunkReader, state: RankState, saved: list[Item], rank: int, world_size: int
    ) -> None:
        self._reader = reader
        engines = state.engines if world_size != reader.world_size else []
        ranks_min = min(world_size, reader.world_size)
        self._engines = [engine for engine in engines if not engine.why_size_is_fixed(ranks_min)]
        self._own = self._partitions(rank, world_size)
        self._owners: dict[str, int] = {}  #: by entry: the id of the tensor whose layout it has
        self.pieces: dict[str, LocalShard] = {}  #: by entry; `load` fills them
        tensor_ids = _tensor_ids(state)
        for item in saved:
            # An optimizer's state follows its parameter, except for scalars such as the step.
            owner = tensor_ids.get(item.name) or tensor_ids.get(item.name.rpartition("/")[0], 0)
            if item.shape and owner in self._own:
                shape = [self._own[owner].size]
                tensor = torch.empty(shape, dtype=dtype_of(item), device="cpu")
                self._owners[item.name] = owner
                self.pieces[item.name] = LocalShard(replace(item, shape=shape), tensor)

    def load(self, claim: MemoryClaim) -> None:
        """Fill the pieces. Only the ranges that this rank needs are read."""
        for piece in self.pieces.values():
            claim.filled(piece.tensor.zero_().nbytes)
        for rank, manifest in self._reader.manifests.items() if self.pieces else ():
            partitions = self._partitions(rank, self._reader.world_size)
            items = {item.name: item for item in manifest.items}
            for name, owner in self._owners.items():
                if name not in items or items[name].at < 0 or items[name].shape != [partitions[owner].size]:
                    raise CheckpointError(f"rank {rank} has saved {name} for another model or configuration")
                self._copy(rank, items[name], partitions[owner], self._own[owner])

    def _copy(self, rank: int, item: Item, source: Partition, target: Partition) -> None:
        tensor = self.pieces[item.name].tensor
        for source_offset, offset, count in overlaps(source, target):
            part = replace(item, at=item.at + source_offset * tensor.element_size(), shape=[count])
            tensor[offset : offset + count] = self._reader.tensor(rank, part)

    def _partitions(self, rank: int, ranks: int) -> dict[int, Partition]:
        found: dict[int, Partition] = {}
        for engine in self._engines:
            found |= engine.partitions(rank, ranks)
        return found


def _tensor_ids(state: RankState) -> dict[str, int]:
    """Return the ids of the live parameters, by their entry's name or the prefix of their optimizer state."""
    found = {name: id(tensor) for name, tensor in state.engine_tensors().items()}
    for name, module in state.modules.items():
        found |= {f"{name}/{key}": id(parameter) for key, parameter in unwrap(module).named_parameters()}
    for name, optimizer in state.optimizers.items():
        found |= {f"{name}/{index}": id(parameter) for index, parameter in enumerate(indexed(optimizer))}
    return found
