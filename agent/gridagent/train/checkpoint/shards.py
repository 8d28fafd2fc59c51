"""Describe a rank's entries for a checkpoint: which are parts of a shared tensor, and who stores them.

`state_dict()` itself is not called: its hooks may run collectives.
"""

import functools
import hashlib
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from msgspec.structs import replace
from torch import Size, Tensor, nn
from torch.distributed.checkpoint.metadata import ChunkStorageMetadata

from gridagent.train.rank.inventory import RankState, StateEntry, is_sharded
from gridagent.train.state.hashes import hash_of
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import indexed, partitioned
from gridagent.train.state.tensors import PART_MARK
from gridagent.wire import Hash, Item

#: Where torch.compile, activation checkpointing and FSDP keep the user's module.
_WRAPPERS = frozenset(("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module"))

CHUNK_BYTES = 8 << 20
#: Smaller items share chunks.
SMALL_BYTES = 256 << 10
_ALIGN_BYTES = 64
_Box = tuple[tuple[int, ...], tuple[int, ...], int, Sequence[int]]


def plain_name(path: str) -> str:
    """Return a tensor's or module's path without wrappers."""
    return ".".join(part for part in path.split(".") if part and part not in _WRAPPERS)


def recorded_names(state: RankState) -> dict[str, dict[str, Any]]:
    """Return the `keys` or `groups` of items, by the item's name."""
    found: dict[str, dict[str, Any]] = {}
    owners: dict[int, tuple[str, str]] = {}
    for name, module in state.modules.items():
        keys = defaultdict(list)
        for key, tensor in state_keys(module, ""):
            keys[id(tensor)].append(key)
            owners.setdefault(id(tensor), (name, key))
        for path, tensor in (*unwrap(module).named_parameters(), *unwrap(module).named_buffers()):
            found[f"{name}/{path}"] = {"keys": keys[id(tensor)]}
    for name, optimizer in state.optimizers.items():
        groups = [[owners.get(id(p), ("", "")) for p in group["params"]] for group in optimizer.param_groups]
        if "" not in (modules := {owner for group in groups for owner, _ in group}):
            named = [[f"{owner}.{key}" if len(modules) > 1 else key for owner, key in g] for g in groups]
            found[f"{name}#scalars"] = {"groups": named}
    return found


def state_keys(module: nn.Module, prefix: str) -> Iterator[tuple[str, Any]]:
    """Yield the keys and tensors of a module's `state_dict`, without wrappers."""
    module = unwrap(module)
    for name, tensor in (*module._parameters.items(), *module._buffers.items()):
        if tensor is not None and name not in module._non_persistent_buffers_set:
            yield prefix + name, tensor
    for name, child in module._modules.items():
        if child is not None:
            yield from state_keys(child, prefix if name in _WRAPPERS else f"{prefix}{name}.")


@dataclass
class LocalShard:
    """A local tensor and its placement."""

    item: Item
    tensor: Tensor


def global_shape(item: Item) -> Size:
    """Return the shape of the global tensor, of which the item is a part or all."""
    return Size(item.shape if item.whole is None else item.whole)


def box_of(item: Item) -> ChunkStorageMetadata:
    """Return the item's offset and shape within the global tensor."""
    return ChunkStorageMetadata(Size(item.offset or [0] * len(item.shape)), Size(item.shape))


def dtype_of(item: Item) -> torch.dtype:
    """Return the item's dtype; uint8 for packed values."""
    found: torch.dtype = torch.uint8 if item.dtype == "packed" else getattr(torch, item.dtype)
    return found


def hashes_of(content: memoryview, algorithm: Hash) -> Iterator[str]:
    """Yield the hash of each chunk-sized slice of an item."""
    for at in range(0, len(content), CHUNK_BYTES):
        yield hash_of(content[at : at + CHUNK_BYTES], algorithm)


def digest_of(hashes: Iterable[str]) -> str:
    """Combine chunk hashes into an `Item.digest`."""
    return hashlib.sha256("".join(hashes).encode()).hexdigest()


class _Spread(NamedTuple):
    """How one tensor is spread over the ranks."""

    sharding: tuple[Size, Any, Any] | None = None  #: its global shape, its mesh and its placements
    is_replica: bool = False  #: all ranks have the whole of it
    is_frozen: bool = False


class Layout:
    """How a job's tensors are named, sharded and replicated, as of a boundary. It keeps none of them."""

    def __init__(self, state: RankState, world_size: int) -> None:
        self.names = recorded_names(state)
        self._world_size = world_size
        self._replicated = {
            id(parameter)
            for ddp in state.replicas
            if ddp.process_group.size() == world_size and not (ddp._comm_hooks or ddp.parameters_to_ignore)
            for parameter in ddp.parameters()
        } - state.drifting()
        #: By an entry's name, or by the prefix of a parameter's optimizer state.
        self.spreads: dict[str, _Spread] = {}
        for name, module in state.modules.items():
            for key, tensor in (*unwrap(module).named_parameters(), *unwrap(module).named_buffers()):
                self._add(f"{name}/{key}", tensor, tensor)
        for name, optimizer in state.optimizers.items():
            own = partitioned(optimizer)  # the parameters are replicated, and their state is not
            for index, parameter in enumerate(indexed(optimizer)):
                self._add(f"{name}/{index}", parameter, parameter)
                for key, value in optimizer.state.get(parameter, {}).items():
                    self._add(f"{name}/{index}/{key}", value, None if own else parameter)
        for name, tensor in state.engine_tensors().items():
            self._add(name, tensor, None)

    def _add(self, name: str, tensor: Any, parameter: Any) -> None:
        is_frozen = parameter is not None and not parameter.requires_grad
        if not is_sharded(tensor):
            self.spreads[name] = _Spread(None, id(parameter) in self._replicated, is_frozen)
            return
        is_partial = any(placement.is_partial() for placement in tensor.placements)
        has_boxes = tensor.device_mesh.size() == self._world_size and not is_partial
        sharding = (tensor.shape, tensor.device_mesh, tensor.placements) if has_boxes else None
        self.spreads[name] = _Spread(sharding, False, is_frozen)


class Placement:
    """Where one rank's entries lie in the `Layout`, and who stores them. In doubt, a tensor is rank-local.

    `is_final`: the first replica stores the trained parameters, and the others' are not compared with them.
    After its loop, a script often puts the best or averaged weights into the model on that rank alone.
    """

    def __init__(
        self, state: RankState | Layout, rank: int, world_size: int, *, is_final: bool = False
    ) -> None:
        self._is_final = is_final
        self._rank, self._world_size = rank, world_size
        self.needs: set[int] = set()  #: the other ranks that store an entry that was placed
        layout = state if isinstance(state, Layout) else Layout(state, world_size)
        self._names = layout.names
        self._spreads = layout.spreads

    def is_frozen(self, entry: StateEntry) -> bool:
        """Return whether the entry is of a parameter that gets no gradient."""
        if entry.category != "parameters" or not entry.nbytes:
            return False
        return self._spread(entry.name.partition(PART_MARK)[0]).is_frozen

    def replicas_of(self, entry: StateEntry) -> int:
        """Return how many ranks have the same entry. One of them stores it."""
        spread = self._spread(entry.name)
        if box := self._box(spread):
            return len(box[3])
        return self._world_size if spread.is_replica else 1

    def place(self, entry: StateEntry) -> tuple[Item, bool, bool]:
        """Return the entry's item, whether other ranks have the same, and whether this rank stores it."""
        names = self._names.get(entry.name, {})
        item = Item(entry.name, entry.category, entry.dtype, list(entry.shape), entry.nbytes, **names)
        spread = self._spread(entry.name)
        if spread.sharding and (box := self._box(spread)):
            _, offset, replica, holders = box
            item = replace(item, whole=list(spread.sharding[0]), offset=list(offset))
        elif spread.is_replica:
            item, replica, holders = replace(item, whole=item.shape), self._rank, range(self._world_size)
        else:
            return item, False, True
        if self._is_final and entry.category == "parameters" and not self.is_frozen(entry):
            return item, False, replica == 0
        if (storer := zlib.crc32(entry.name.encode()) % len(holders)) != replica:
            self.needs.add(holders[storer])
        return item, len(holders) > 1, storer == replica

    def local_item(self, saved: Item) -> Item:
        """Return this rank's part of a shared tensor. Optimizer state not yet made follows its parameter."""
        assert saved.whole is not None
        spread = self._spreads.get(saved.name) or self._spread(saved.name.rpartition("/")[0])
        box = self._box(spread) if spread.sharding and list(spread.sharding[0]) == saved.whole else None
        shape, offset = box[:2] if box else (saved.whole, ())
        return replace(saved, shape=list(shape), offset=list(offset))

    def _spread(self, name: str) -> _Spread:
        return self._spreads.get(name) or _Spread()

    def _box(self, spread: _Spread) -> _Box | None:
        return _box(*spread.sharding, self._rank) if spread.sharding else None


def counted_bytes(state: RankState, entries: Iterable[StateEntry], rank: int, size: int) -> tuple[int, int]:
    """Return a rank's even share of a checkpoint: what each one writes, and the frozen weights."""
    placement = Placement(state, rank, size)
    sums = {False: 0.0, True: 0.0}
    for entry in entries:
        sums[placement.is_frozen(entry)] += entry.nbytes / placement.replicas_of(entry)
    return round(sums[False]), round(sums[True])


def aligned(size_bytes: int) -> int:
    """Return the room that an item takes in a shard."""
    return -(-size_bytes // _ALIGN_BYTES) * _ALIGN_BYTES


@functools.cache
def _box(shape: Size, mesh: Any, placements: Any, rank: int) -> _Box | None:
    """Return the shape and offset of a rank's part, its replica index, and the ranks of all replicas."""
    try:
        from torch.distributed.tensor._utils import _compute_local_shape_and_global_offset
    except ImportError:  # each rank then stores its part as its own, for a job of the same size
        return None
    coordinate = (mesh.mesh == rank).nonzero()[0].tolist()
    replica, place = 0, list(coordinate)
    for dim, placement in enumerate(placements):
        if placement.is_replicate():
            replica, place[dim] = replica * mesh.size(dim) + place[dim], slice(None)
    holders = mesh.mesh[tuple(place)].flatten().tolist()
    return (
        *_compute_local_shape_and_global_offset(shape, mesh.shape, coordinate, placements),
        replica,
        holders,
    )
