"""Long lists in chunks that are encoded and sent once, so that a history costs little as it grows."""

import hashlib
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any

import msgspec
from torch import Tensor

from gridagent.train.state.packing import SCALARS, PackError, pack, unpack
from gridagent.train.variables import arrays

_CHUNK_ITEMS = 64
#: A script may still complete its newest entries.
_NEWEST_ITEMS = 4
CHUNKED_ITEMS_MIN = _CHUNK_ITEMS + _NEWEST_ITEMS
#: In a shorter list, objects keep their identity.
_RECORDS_MIN = 128
_TENSOR_BYTES_MAX, _DEPTH_MAX, _IDLE_WALKS_MAX = 256, 4, 8


@dataclass
class _List:
    """The part of a list that is in chunks."""

    container: Any
    items: list[Any] = field(default_factory=list)
    parts: list[tuple[int, int, str]] = field(default_factory=list)  #: start, stop, digest; "": no chunk
    blobs: dict[str, tuple[bytes, list[Any]]] = field(default_factory=dict)
    idle_walks: int = 0
    is_edited: bool = False  #: the script changes old entries in place, which chunks would hide


class Chunks:
    """Remembers the chunks of the lists that are in use."""

    def __init__(self) -> None:
        self._lists: dict[int, _List] = {}

    def split(
        self, container: Any, items: list[Any], known: Container[int], *, flat_only: bool
    ) -> tuple[list[tuple[int, int, str]], int]:
        """Return the parts that the first `items` are cut into, and how many items those have."""
        if len(items) < CHUNKED_ITEMS_MIN:
            return [], 0
        cached = self._lists.setdefault(id(container), _List(container))
        cached.idle_walks = 0
        if not _begins_with(items, cached.items):
            cached.items, cached.parts, cached.blobs = [], [], {}
        flat_only |= cached.is_edited or len(items) < _RECORDS_MIN
        for start in range(len(cached.items), len(items) - _NEWEST_ITEMS - _CHUNK_ITEMS + 1, _CHUNK_ITEMS):
            chunk = items[start : start + _CHUNK_ITEMS]
            # The first entry of a history is as old as the baseline.
            blob = _encode(chunk, flat_only=flat_only or sum(id(item) in known for item in chunk) > 1)
            digest = hashlib.blake2b(blob, digest_size=12).hexdigest() if blob else ""
            cached.blobs[digest] = blob, chunk
            cached.parts.append((start, start + _CHUNK_ITEMS, digest))
            cached.items += chunk
        return cached.parts, len(cached.items)

    def blob(self, container: Any, digest: str) -> tuple[bytes, list[Any]]:
        """Return a chunk's bytes and items."""
        return self._lists[id(container)].blobs[digest]

    def forget_unused(self) -> None:
        """Count a walk, and drop the lists that the last few have not met."""
        if not self._lists:
            return
        for cached in self._lists.values():
            cached.idle_walks += 1
        self._lists = {
            at: cached for at, cached in self._lists.items() if cached.idle_walks < _IDLE_WALKS_MAX
        }

    def check(self) -> bool:
        """Encode all chunks again, and return whether entries were changed in place."""
        is_edited = False
        for address, cached in self._lists.items():
            if any(blob and blob != _encode(chunk, flat_only=False) for blob, chunk in cached.blobs.values()):
                self._lists[address] = _List(cached.container, is_edited=True)
                is_edited = True
        return is_edited


def _begins_with(items: list[Any], first: list[Any]) -> bool:
    try:
        return items[: len(first)] == first  # identical items are not compared
    except Exception:  # from a tensor's `==`, or the script's own
        return False


def _is_plain(value: Any, depth: int = 0) -> bool:
    kind = type(value)
    if kind is Tensor:
        return (
            value.grad_fn is None and value.nbytes <= _TENSOR_BYTES_MAX and arrays.memory(value) is not None
        )
    if kind in (dict, list, tuple):
        parts = value.values() if kind is dict else value
        return depth < _DEPTH_MAX and all(_is_plain(part, depth + 1) for part in parts)
    return kind in SCALARS or (kind.__module__ == "numpy" and not value.shape)


def _encode(items: list[Any], *, flat_only: bool) -> bytes:
    """Return nothing for items that need records of their own."""
    try:
        if SCALARS.issuperset(map(type, items)):
            return msgspec.msgpack.encode((items, None))
        if flat_only or not all(map(_is_plain, items)):
            return b""
        tensors: list[Tensor] = []
        packed = pack(items, tensors)
    except (OverflowError, UnicodeError, PackError, AttributeError):
        return b""
    return msgspec.msgpack.encode((packed, [(arrays.layout_of(t, t), arrays.to_bytes(t)) for t in tensors]))


def decode(blob: bytes) -> list[Any]:
    """Return a chunk's items."""
    items, tensors = msgspec.msgpack.decode(blob)
    if tensors is not None:
        items = unpack(items, [arrays.from_bytes(arrays.Layout(*layout), data) for layout, data in tensors])
    return list(items)
