"""Load one rank's state from a checkpoint of any world size: into host memory, then into its objects."""

from collections.abc import Callable, Iterable
from dataclasses import replace

import torch
from torch import Tensor

from gridagent.common.host.memory import MemoryClaim
from gridagent.common.plural import plural
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.checkpoint.probe_watch import ProbeWatch
from gridagent.train.checkpoint.reader import CheckpointReader, key_of
from gridagent.train.checkpoint.repartition import Repartition
from gridagent.train.checkpoint.runs import EARLIER_RUNS
from gridagent.train.checkpoint.shards import LocalShard, Placement, box_of, digest_of, dtype_of, hashes_of
from gridagent.train.common import device
from gridagent.train.rank.inventory import (
    FINGERPRINT,
    RankState,
    StateEntry,
    entry_bytes,
    is_sharded,
    received_tree,
    tree_entries,
)
from gridagent.train.state.checks import only_weights
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.packing import memory_of, unpack
from gridagent.train.state.rng import DEVICE_RNG
from gridagent.train.transport import partial
from gridagent.wire import Item, Vitals

_BLOCK_ELEMENTS = 1 << 20


class LoadedState:
    """A rank's state in host memory. Raises `CheckpointError`, `OSError`, `TransferError` (another model)."""

    def __init__(self, reader: CheckpointReader, state: RankState, rank: int, world_size: int) -> None:
        source = rank % reader.world_size
        if world_size != reader.world_size or source not in reader.manifests:
            reader.require_all("the job's ranks have changed")
        self.shard, self._state = reader.manifests[source].shard, state
        self.last_checkpoint = self.shard.checkpoint
        self._is_resized = world_size != reader.world_size
        placement, saved = Placement(state, rank, world_size), reader.manifests[source].items
        self._unchecked = {item.name for item in saved if item.is_unchecked}
        self._watch: ProbeWatch | None = None
        repartition = Repartition(reader, state, saved, rank, world_size)
        saved = [item for item in saved if item.name not in repartition.pieces]
        pieces = {}
        for item in saved:
            local_item = item if item.whole is None else placement.local_item(item)
            pieces[key_of(item, source)] = LocalShard(
                local_item, torch.empty(local_item.shape, dtype=dtype_of(item), device="cpu")
            )
        all_pieces = [*pieces.values(), *repartition.pieces.values()]
        self.size_bytes = sum(piece.tensor.nbytes for piece in all_pieces)
        claim = MemoryClaim(self.size_bytes, f"loading rank {rank}'s checkpoint")
        reader.load(pieces, claim)
        repartition.load(claim)
        self.entries = {piece.item.name: entry_of(piece.item, piece.tensor) for piece in all_pieces}
        self._digests = {name: self._digest(entry) for name, entry in self.entries.items()}
        for item, piece in zip(saved, pieces.values(), strict=True):
            if box_of(item) == box_of(piece.item) and not self._matches_saved(item, piece.tensor):
                raise CheckpointError(f"{item.name} differs from what rank {source} saved")
        self.entries = with_device_rng(self.entries, state.rng_entries(), device.current())
        partial.check_model(self.entries, partial.residents(state))
        if world_size != reader.world_size:
            self._check_world(reader, saved)
            self._fit_fingerprint()
        if rank != source:  # with another rank's loader and RNG it would train on the same batches
            own = {e.name: _copy(e) for e in partial.live_inventory(state) if self._is_rng_or_loader(e)}
            self.entries = {n: e for n, e in self.entries.items() if not self._is_rng_or_loader(e)} | own

    def install(self, before_rng: Callable[[], None], *, with_start: bool = False) -> None:
        """Set the state, then verify the live tensors by hash. May be called repeatedly.

        `with_start`: also the variables that have not changed since the first step.
        """
        install_copy(self._state, self.entries, before_rng, with_start=with_start)
        for name, entry in partial.residents(self._state).items():
            if self._digest(entry) != self._digests.get(name):
                raise CheckpointError(f"{name} reads back differently after it was set")
        if self._is_resized:
            self._state.convert_to_present_size()

    def before_probe(self) -> None:
        """Note what a slot has taken to be unchanged. Other checkpoints have looked closely."""
        if self.shard.is_from_slot:
            self._watch = ProbeWatch(self._state, self._unchecked)

    def after_probe(self) -> None:
        """Raise `CheckpointError` if the step has changed any of that."""
        if self._watch:
            self._watch.check()

    def _fit_fingerprint(self) -> None:
        """At another size, each rank has other shards, batches and random states."""
        parameters = (one for module in self._state.modules.values() for one in module.parameters())
        is_replica = not (self._state.engines or any(map(is_sharded, parameters)))
        if FINGERPRINT in self.entries:
            kept = only_weights(received_tree(FINGERPRINT, self.entries)) if is_replica else b""
            (self.entries[FINGERPRINT],) = tree_entries(FINGERPRINT, "other", kept)

    def _digest(self, entry: StateEntry) -> str:
        return digest_of(hashes_of(entry_bytes(entry), self.shard.order.hash))

    def _matches_saved(self, item: Item, tensor: Tensor) -> bool:
        return item.digest == self._digests[item.name] if item.digest else item.checksum == checksum(tensor)

    def _is_rng_or_loader(self, entry: StateEntry) -> bool:
        """A loader that follows the job's size is left out: each rank's sampler picks its own batches."""
        loader = self._state.loaders.get(entry.name.partition("#")[0])
        return entry.category == "rng" or not (loader is None or getattr(loader, "follows_size", False))

    def _check_world(self, reader: CheckpointReader, saved: list[Item]) -> None:
        """Refuse a new world size unless the unsharded tensors were the same on all ranks."""
        shapes = {entry.name: entry.shape for entry in self._state.inventory(loaders=False)}
        own = {i.name: i for i in saved if i.whole is None and partial.is_trained(self.entries[i.name])}
        differing = [
            *(
                i.name
                for m in reader.manifests.values()
                for i in m.items
                if own.get(i.name, i).digest != i.digest
            ),
            *(
                name
                for name, entry in self.entries.items()
                if isinstance(entry.data, Tensor) and shapes.get(name, entry.shape) != entry.shape
            ),
        ]
        if differing:
            raise CheckpointError(
                f"{differing[0]} differs between ranks and is not a DTensor of a module or an optimizer:"
                f" resume on {plural(reader.world_size, 'rank')}"
            )


def install_copy(
    state: RankState, entries: dict[str, StateEntry], before_rng: Callable[[], None], *, with_start: bool
) -> None:
    """Set the state, and let it keep none of these tensors. Raises `StateError` and `TransferError`."""
    settled = partial.copy_into_live(entries, partial.residents(state))
    adopted = {name: _copy(entry) for name, entry in settled.items() if entry is entries[name]}
    partial.install(state, settled | adopted, before_rng, changes_only=not with_start)


def outcomes_in(reader: CheckpointReader) -> list[bytes]:
    """Return the outcomes of the training runs that had ended before the checkpoint's."""
    for item in reader.manifests[0].items:
        if item.name == EARLIER_RUNS:
            return list(unpack(bytes(memory_of(reader.tensor(0, item))), [])["outcomes"])
    return []


def with_device_rng(
    stored: dict[str, StateEntry], live: list[StateEntry], own: torch.device | None
) -> dict[str, StateEntry]:
    """Keep only `own` device's random state. Earlier checkpoints have one for each GPU, a CPU job's none."""
    names = [name for name in stored if name == DEVICE_RNG or name.startswith("rng/cuda:")]
    kept = {name: entry for name, entry in stored.items() if name not in names}
    if own:
        choices = [*(stored[name] for name in names), *(entry for entry in live if entry.name == DEVICE_RNG)]
        kept[DEVICE_RNG] = replace(stored.get(f"rng/cuda:{own.index}", choices[0]), name=DEVICE_RNG)
    return kept


def entry_of(item: Item, tensor: Tensor) -> StateEntry:
    """Return the entry for the tensor that was read for `item`."""
    return StateEntry(
        item.name, item.category, bytes(memory_of(tensor)) if item.dtype == "packed" else tensor
    )


def vitals(entries: Iterable[StateEntry]) -> Vitals:
    """Return sanity statistics, as digests prove only the bytes. Buffers may hold infinities (masks)."""
    diverged, total, count, means = "", 0.0, 0, []
    for entry in filter(partial.is_resident, entries):
        if not isinstance(entry.data, Tensor) or not entry.data.is_floating_point() or not entry.nbytes:
            continue
        abs_sum, infinity = 0.0, 0.0 if entry.category == "buffers" else torch.inf
        for block in entry.data.reshape(-1).split(_BLOCK_ELEMENTS):
            abs_sum += float(block.double().abs().nan_to_num_(torch.inf, infinity).sum())
        if abs_sum == torch.inf:
            diverged = diverged or entry.name
        elif entry.category == "parameters":
            total, count = total + abs_sum, count + entry.data.numel()
            means += [(abs_sum / entry.data.numel(), entry.name)] if abs_sum else []
    least, least_name = min(means, default=(0.0, ""))
    return Vitals(diverged, total / max(count, 1), count, least_name, least)


def _copy(entry: StateEntry) -> StateEntry:
    return entry if isinstance(entry.data, bytes) else replace(entry, data=entry.data.clone())
