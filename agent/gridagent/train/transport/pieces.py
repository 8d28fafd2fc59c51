"""Entries as bytes: how they are announced, cut into pieces, read at one end and placed at the other."""

import hashlib
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

import msgspec
import torch
from torch import Tensor

from gridagent.errors import GridagentError
from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry, flat_bytes
from gridagent.train.state.packing import memory_of

#: Stored snapshots are cut at this size.
CHUNK_BYTES = 4 << 20
#: The categories whose tensors live in a module or an optimizer.
PLACED = ("parameters", "optimizer", "buffers")


class TransferError(GridagentError):
    """The transfer failed verification or broke off. `found` has one line per defect."""

    def __init__(self, found: list[str]) -> None:
        super().__init__("; ".join(found))
        self.found = found


class ManifestEntry(msgspec.Struct, frozen=True, array_like=True):
    """One entry as it is announced: an `StateEntry` without the data."""

    name: str
    category: str
    dtype: str
    shape: tuple[int, ...]
    nbytes: int
    on_device: bool = False


def manifest_of(entries: Iterable[StateEntry]) -> list[ManifestEntry]:
    """Return the announcement of these entries."""
    return [
        ManifestEntry(e.name, e.category, "packed", (len(e.data),), len(e.data))
        if type(e.data) is bytes
        else ManifestEntry(e.name, e.category, e.dtype, e.shape, e.nbytes, is_on_device(e.data))
        for e in entries
    ]


def is_on_device(data: Tensor | bytes) -> bool:
    """Return whether the data is a tensor on an accelerator."""
    return isinstance(data, Tensor) and not data.is_cpu


@dataclass(frozen=True, slots=True)
class Piece:
    """Bytes [start, stop) of one entry."""

    index: int
    start: int
    stop: int

    @property
    def nbytes(self) -> int:
        return self.stop - self.start


def segments(sizes: Iterable[int], segment_bytes: int) -> list[Piece]:
    """Cut each entry on its own into pieces of at most `segment_bytes`."""
    return [
        Piece(index, start, min(size, start + segment_bytes))
        for index, size in enumerate(sizes)
        for start in range(0, size, segment_bytes)
    ]


def chunks(sizes: list[int], chunk_bytes: int = CHUNK_BYTES) -> Iterator[list[Piece]]:
    """Cut the concatenation of entries with these sizes into chunks, each a list of pieces."""
    return packed((Piece(index, 0, size) for index, size in enumerate(sizes)), chunk_bytes)


def packed(pieces: Iterable[Piece], chunk_bytes: int) -> Iterator[list[Piece]]:
    """Cut the concatenation of these pieces into chunks."""
    chunk: list[Piece] = []
    free_bytes = chunk_bytes
    for piece in pieces:
        start = piece.start
        while start < piece.stop:
            stop = min(piece.stop, start + free_bytes)
            chunk.append(Piece(piece.index, start, stop))
            free_bytes -= stop - start
            start = stop
            if free_bytes == 0:
                yield chunk
                chunk, free_bytes = [], chunk_bytes
    if chunk:
        yield chunk


def combined(hashes: Sequence[str]) -> str:
    """Return an entry's hash, given those of its segments."""
    return hashes[0] if len(hashes) == 1 else hashlib.sha256(" ".join(hashes).encode()).hexdigest()


def grid_checksum(tensor: Tensor) -> str:
    """Return a checksum that is computed where the tensor lives, at memory speed.

    Its 64-bit words are laid out as a square, and only the sums of rows and columns reach the host. A change
    is missed only if it cancels out in every row and every column, which takes at least four words.
    """
    flat = flat_bytes(tensor.contiguous())
    flat = flat.clone() if flat.storage_offset() % 8 else flat
    size_bytes = flat.numel()
    columns = math.isqrt(size_bytes // 8) | 1  # odd, so that flipping every top bit changes each row's sum
    rest_bytes = size_bytes % (8 * columns)
    if rest_bytes < size_bytes:
        words, rest = flat.split_with_sizes((size_bytes - rest_bytes, rest_bytes))
        grid = words.view(torch.int64).view(-1, columns)
        flat = torch.cat([grid.sum(1).view(torch.uint8), grid.sum(0).view(torch.uint8), rest])
    return hashlib.sha256(memory_of(flat.cpu())).hexdigest()


class Reader:
    """Gives the entries' bytes where they live, holding at most one contiguous copy at a time."""

    def __init__(self, entries: Sequence[StateEntry]) -> None:
        self._entries = entries
        self._index = -1
        self._bytes: Tensor | memoryview = memoryview(b"")

    def place(self, piece: Piece) -> Tensor | memoryview:
        """Return the piece: host memory, or a tensor on a device."""
        if piece.index != self._index:
            data = self._entries[piece.index].data
            self._bytes = memoryview(data) if isinstance(data, bytes) else _bytes_of(data.contiguous())
            self._index = piece.index
        return self._bytes[piece.start : piece.stop]


def _bytes_of(tensor: Tensor) -> Tensor | memoryview:
    return flat_bytes(tensor) if is_on_device(tensor) else memory_of(tensor)


class Destination:
    """The destination of one entry: the live tensor if it fits, else bytes or a new tensor on `fresh_on`."""

    def __init__(
        self, wanted: ManifestEntry, live: StateEntry | None, fresh_on: torch.device | None = None
    ) -> None:
        self.wanted = wanted
        self.tensor: Tensor | None = None
        self._final: Tensor | None = None
        if wanted.dtype == "packed":
            self._bytes: Tensor | memoryview = memoryview(bytearray(wanted.nbytes))
            return
        dtype = getattr(torch, wanted.dtype, None)
        if not isinstance(dtype, torch.dtype):
            raise TransferError([f"{wanted.name} has the unknown dtype {wanted.dtype}"])
        if live and wanted.category in PLACED and (live.dtype, live.shape) == (wanted.dtype, wanted.shape):
            assert isinstance(live.data, Tensor)
            if live.data.is_contiguous():
                self.tensor = live.data
            else:
                self._final, fresh_on = live.data, live.data.device
        if self.tensor is None:
            self.tensor = torch.empty(wanted.shape, dtype=dtype, device=fresh_on or "cpu")
        self._bytes = _bytes_of(self.tensor)

    def place(self, piece: Piece) -> Tensor | memoryview:
        """Return where the piece belongs: host memory, or a tensor on a device."""
        return self._bytes[piece.start : piece.stop]

    def entry(self) -> StateEntry:
        """Return the entry, once all its pieces have arrived."""
        if self.tensor is None:
            return StateEntry(self.wanted.name, self.wanted.category, bytes(self._bytes))
        data = self.tensor if self._final is None else self._final.copy_(self.tensor)
        return StateEntry(self.wanted.name, self.wanted.category, data)


def destinations_in(live: Mapping[str, StateEntry], manifest: Iterable[ManifestEntry]) -> list[Destination]:
    """Return destinations in the live tensors. New optimizer state goes where the source's is."""
    return [
        Destination(
            w, live.get(w.name), device.current() if w.on_device and w.category == "optimizer" else None
        )
        for w in manifest
    ]
