"""Copies of registered objects and of loaders' positions, in memory and as they are sent."""

import hashlib
import weakref
from dataclasses import dataclass
from typing import Any

import msgspec
import torch
from torch import Tensor

from gridagent.train.common import device
from gridagent.train.rank.inventory import RankState, StateEntry, object_entries, tree_entries
from gridagent.train.state.packing import memory_of, unpack
from gridagent.train.state.tensors import plain

#: Buffers and tensors up to this size are copied each time. Larger buffers are compared each time and copied
#: if they changed; larger tensors of other objects are compared by identity and version.
SMALL_BYTES = 64 << 10


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A tensor as bytes."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> "Part":
        """Copy a tensor's bytes."""
        dtype = str(tensor.dtype).removeprefix("torch.")
        return cls(dtype, tuple(tensor.shape), bytes(memory_of(device.on_host(tensor).contiguous())))

    def tensor(self) -> Tensor:
        """Return a new tensor with these bytes."""
        empty = torch.empty(self.shape, dtype=getattr(torch, self.dtype), device="cpu")
        memory_of(empty)[:] = self.data
        return empty


class Packed(msgspec.Struct, frozen=True, array_like=True):
    """A registered object's state. A large tensor is None in `tensors`, and its digest is in `large`."""

    data: bytes
    tensors: list[Part | None] = []
    large: list[bytes] = []

    def value(self) -> Any:
        """Return the state, which must hold no large tensor. Raises `PackError`."""
        return unpack(self.data, [part.tensor() for part in self.tensors if part])


class Fetched(msgspec.Struct, frozen=True, array_like=True):
    """The first batch that a loader gave after a step boundary."""

    digest: str
    rng: bytes  #: the random states before the fetch; empty if the loader drew no random number


class Probe(msgspec.Struct, frozen=True, array_like=True):
    """A loader's state at the start of `step`, the batch that followed, and the registered objects then."""

    step: int
    state: Packed
    fetched: Fetched
    trees: dict[str, Packed]


@dataclass(frozen=True, slots=True)
class SavedObject:
    """A registered object's state at one moment: packed values, and small tensors as copies."""

    packed: bytes
    tensors: list[Tensor]  #: the live ones
    copies: list[Tensor | None]  #: None for a large one
    marks: list[tuple[int, int]]

    def large_digests(self) -> list[bytes]:
        """Return the large tensors' current digests, recomputed only where the version changed."""
        return [digest_of(t) for t, copy in zip(self.tensors, self.copies, strict=True) if copy is None]

    @classmethod
    def capture(cls, name: str, value: Any) -> "SavedObject":
        """Save a value such as a state dict. Raises `StateError`."""
        return cls.of(tree_entries(name, "other", value))

    @classmethod
    def of(cls, entries: list[StateEntry]) -> "SavedObject":
        """Save the entries of one object."""
        packed, *rest = entries
        assert isinstance(packed.data, bytes)
        tensors = [entry.data for entry in rest if isinstance(entry.data, Tensor)]
        copies = [
            device.prefetched(tensor.clone())
            if tensor.numel() * tensor.element_size() <= SMALL_BYTES
            else None
            for tensor in tensors
        ]
        return cls(packed.data, tensors, copies, [version_mark(tensor) for tensor in tensors])

    def same(self, other: "SavedObject") -> bool:
        """Return whether all values are equal; large tensors are compared by identity and version."""
        return self.packed == other.packed and self.copies_equal(other) and not self.large_changed(other)

    def copies_equal(self, other: "SavedObject") -> bool:
        """Return whether the small tensors are equal."""
        return len(self.copies) == len(other.copies) and all(
            ours is theirs or (ours is not None and theirs is not None and _equal_on_host(ours, theirs))
            for ours, theirs in zip(self.copies, other.copies, strict=True)
        )

    def large_changed(self, other: "SavedObject") -> bool:
        """Return whether a large tensor was replaced or written to."""
        pairs = zip(self.copies, self.marks, other.marks, strict=False)
        return any(copy is None and mark != now for copy, mark, now in pairs)

    def values(self) -> list[Tensor]:
        """Return the saved copies of the small tensors, and the live large ones."""
        pairs = zip(self.copies, self.tensors, strict=True)
        return [live if copy is None else copy for copy, live in pairs]

    def entries(self, name: str) -> list[StateEntry]:
        """Return the state as entries like those of `RankState.inventory`."""
        tensors = [StateEntry(f"{name}#{i}", "other", value) for i, value in enumerate(self.values())]
        return [StateEntry(name, "other", self.packed), *tensors]


#: id of a large tensor -> the tensor, and its version and digest when it was hashed
_digests: dict[int, tuple[weakref.ref[Tensor], int, bytes]] = {}
_DIGESTS_MAX = 1024


def digest_of(tensor: Tensor) -> bytes:
    """Return the digest of a tensor's content, recomputed only if its version changed."""
    known = _digests.get(id(tensor))
    if known is None or known[0]() is not tensor or known[1] != tensor._version:
        if len(_digests) >= _DIGESTS_MAX:
            _digests.clear()
        content = hashlib.sha256(memory_of(plain(tensor).cpu().contiguous())).digest()
        known = _digests[id(tensor)] = (weakref.ref(tensor), tensor._version, content)
    return known[2]


def save_trees(state: RankState) -> dict[str, SavedObject]:
    """Save the current state of each registered object."""
    return {name: SavedObject.of(object_entries(name, tree)) for name, tree in state.trees.items()}


def are_equal(first: Tensor, second: Tensor) -> bool:
    """Return whether two tensors have the same type, shape, device and values."""
    alike = (first.dtype, first.shape, first.device) == (second.dtype, second.shape, second.device)
    return alike and torch.equal(first, second)


def _equal_on_host(first: Tensor, second: Tensor) -> bool:
    return first.device == second.device and are_equal(device.on_host(first), device.on_host(second))


def version_mark(tensor: Tensor) -> tuple[int, int]:
    """Return what changes when a tensor is replaced or written to."""
    return getattr(tensor, "_local_tensor", tensor).data_ptr(), tensor._version


def read_loaders(loaders: dict[str, Any]) -> dict[str, Packed]:
    """Read the loaders' positions. Raises `StateError`, and whatever their own code raises."""
    return {
        name: packed_entries(tree_entries(name, "other", loader.state_dict()))
        for name, loader in loaders.items()
    }


def packed(kept: SavedObject) -> Packed:
    """Convert a saved object to the form in which it travels."""
    parts = [None if copy is None else Part.from_tensor(copy) for copy in kept.copies]
    return Packed(kept.packed, parts, kept.large_digests())


def packed_entries(entries: list[StateEntry]) -> Packed:
    """Convert the `tree_entries` of one object, with all its tensors."""
    plain, *rest = [entry.data for entry in entries]
    assert isinstance(plain, bytes)
    return Packed(plain, [Part.from_tensor(tensor) for tensor in rest if isinstance(tensor, Tensor)])
