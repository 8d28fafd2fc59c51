"""Frozen weights in a rank's checkpoints: they have chunks of their own, and are read only once.

Each checkpoint takes their checksums on their device, and names the stored chunks again if those are the
same. A large model is first read beside training, a tensor at a time, so it needs no staging memory.
A parameter that changes without a gradient, such as an average, is staged like a trained one.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import torch
from msgspec.structs import replace
from torch import Tensor

from gridagent.common.host.memory import MemoryClaim
from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection
from gridagent.train.checkpoint.shards import CHUNK_BYTES, SMALL_BYTES, aligned, digest_of, hashes_of
from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.packing import memory_of
from gridagent.wire import Chunk, Hash, Item

#: So much is copied at the boundary in any case, where nothing can write to it meanwhile.
_COPIED_BYTES = 64 << 20
#: A tensor's name, checksum and version. Each of the two sees writes that the other misses.
_Mark = tuple[str, str, int]


class ChangedError(CheckpointError):
    """A parameter without a gradient was written to before it had been read."""


class _Stored(NamedTuple):
    """A large item, or some small ones, as they were sent."""

    chunks: list[Chunk]  #: their offsets are counted from the first item's
    digests: list[str]  #: of the items


class FrozenWeights:
    """What a rank remembers of them from one checkpoint to the next."""

    def __init__(self) -> None:
        self.checksums: dict[str, str] = {}
        self.stored: dict[tuple[Hash, tuple[_Mark, ...]], _Stored] = {}


class FrozenPart:
    """Those of `entries` that have not changed since the last checkpoint. Create it at the boundary."""

    def __init__(self, known: FrozenWeights | None, entries: Iterable[StateEntry]) -> None:
        self._known = known = known or FrozenWeights()
        tensors = {entry.name: entry.data for entry in entries if isinstance(entry.data, Tensor)}
        self.checksums = {name: checksum(tensor) for name, tensor in tensors.items()}
        self._marks: dict[str, _Mark] = {
            name: (name, summed, 0 if tensors[name].is_inference() else tensors[name]._version)
            for name, summed in self.checksums.items()
            if known.checksums.get(name, summed) == summed
        }
        known.checksums = self.checksums
        self._tensors = {name: tensors[name] for name in self._marks}
        self._boundary = device.record_event()
        self.size_bytes = sum(tensor.nbytes for tensor in self._tensors.values())
        self.is_read_live = False  #: much of it is yet to be read while training goes on
        self.has_sent = False  #: not all of it could be named again

    def __contains__(self, name: str) -> bool:
        return name in self._marks

    def copy_unless_large(self, staged_bytes: int) -> None:
        """Copy what is not stored yet, unless it is more than the rest of the state: it may be an average."""
        stored = {mark for _, marks in self._known.stored for mark in marks}
        names = [name for name, mark in self._marks.items() if mark not in stored]
        size_bytes = sum(self._tensors[name].nbytes for name in names)
        self.is_read_live = size_bytes > max(staged_bytes, _COPIED_BYTES) or not _has_room(size_bytes)
        if not self.is_read_live:
            self._tensors |= {name: self._tensors[name].to("cpu", copy=True) for name in names}

    def send(
        self,
        connection: RpcConnection,
        items: dict[str, Item],
        algorithm: Hash,
        check: Callable[[Item, Tensor], None],
    ) -> None:
        """Add the chunks to the open checkpoint, and the digests to `items`. Raises `CheckpointError`.

        `check` gets each tensor that is read.
        """
        stored = {}
        try:
            for group in _groups(item for item in items.values() if item.name in self):
                key = algorithm, tuple(self._marks[item.name] for item in group)
                found = self._known.stored.get(key)
                if not (found and connection.call("reuse", [_placed(found.chunks, group[0].at)], bool)):
                    self.has_sent = True
                    found = _send(connection, group, self._read(group, check), algorithm)
                stored[key] = found
                for item, digest in zip(group, found.digests, strict=True):
                    items[item.name] = replace(item, digest=digest)
        finally:
            self._tensors = {}
        self._known.stored = stored

    def _read(self, group: list[Item], check: Callable[[Item, Tensor], None]) -> memoryview:
        """Return the items' bytes. The copy is compared, since a script may write and then undo that."""
        size_bytes = group[-1].at + group[-1].bytes - group[0].at
        if not _has_room(size_bytes):
            raise CheckpointError("the job is short of memory")
        content = torch.zeros(size_bytes, dtype=torch.uint8, device="cpu")
        for item in group:
            tensor, at = self._tensors.pop(item.name), item.at - group[0].at
            copy = content[at : at + item.bytes].view(tensor.dtype).view(tensor.shape)
            with device.after(self._boundary, "checkpoints"):
                copy.copy_(tensor)
            if checksum(copy) != self.checksums[item.name]:
                self._known.checksums = self._known.checksums | {item.name: ""}
                raise ChangedError(f"{item.name} has no gradient, but was written to while it was copied")
            check(item, copy)
        return memory_of(content)


def _has_room(size_bytes: int) -> bool:
    try:
        MemoryClaim(size_bytes, "copying frozen weights", is_optional=True)
    except OSError:
        return False
    return True


def _groups(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Yield each large item alone, and small ones by the chunk. Any process of the rank gets the same."""
    small: list[Item] = []
    small_bytes = 0
    for item in items:
        if item.bytes >= SMALL_BYTES:  # these come first
            yield [item]
            continue
        if small_bytes + item.bytes > CHUNK_BYTES:
            yield small
            small, small_bytes = [], 0
        small.append(item)
        small_bytes += aligned(item.bytes)
    if small:
        yield small


def _placed(chunks: list[Chunk], at: int) -> list[Chunk]:
    return [replace(chunk, at=at + chunk.at) for chunk in chunks]


def _send(connection: RpcConnection, group: list[Item], content: memoryview, algorithm: Hash) -> _Stored:
    first_at = group[0].at
    chunks = []
    for at, digest in zip(range(0, len(content), CHUNK_BYTES), hashes_of(content, algorithm), strict=True):
        part = content[at : at + CHUNK_BYTES]
        chunks.append(chunk := Chunk("parameters", at, len(part), digest))
        connection.call("put_frozen", [replace(chunk, at=first_at + at), part], type(None))
    if len(group) == 1:
        return _Stored(chunks, [digest_of(chunk.digest for chunk in chunks)])
    parts = (content[item.at - first_at :][: item.bytes] for item in group)
    return _Stored(chunks, [digest_of(hashes_of(part, algorithm)) for part in parts])
