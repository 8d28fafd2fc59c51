"""Move chunks through frames in host memory. What lives on a device passes through a reused pinned buffer.

Copies block the calling thread and run on its stream, so a buffer is free again when its chunk is done.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

from torch import Tensor

from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.state.packing import memory_of
from gridagent.train.transport.encrypted import Buffer
from gridagent.train.transport.pieces import CHUNK_BYTES, Destination, Piece, Reader, TransferError

#: A chunk's pieces, and their bytes in host memory, which are valid until the next chunk.
Chunk = tuple[list[Piece], list[memoryview]]

_idle_buffers: list[Tensor] = []


class Frames(Protocol):
    """An encrypted channel, or a file."""

    def send_pieces(self, pieces: Sequence[Buffer]) -> int: ...

    def receive(self) -> bytearray: ...

    def receive_pieces(self, outs: Sequence[memoryview]) -> int: ...


def reserve_buffers(count: int) -> None:
    """Pin buffers for `count` threads now, so that a pause does not wait for it."""
    while device.current() and len(_idle_buffers) < count:
        _idle_buffers.append(device.pinned(CHUNK_BYTES))


def read(entries: Sequence[StateEntry], chunks: Iterable[list[Piece]]) -> Iterator[Chunk]:
    """Yield these chunks of the entries."""
    reader = Reader(entries)
    for pieces in chunks:
        with _staged([reader.place(piece) for piece in pieces]) as (views, copies):
            for on_host, on_device in copies:
                on_host.copy_(on_device)
            yield pieces, views


def receive(
    frames: Frames, destinations: Sequence[Destination], chunks: Iterable[list[Piece]], *, read_back: bool
) -> Iterator[Chunk]:
    """Receive a frame for each chunk, and yield it once it is in place. Raises `TransferError`.

    With `read_back`, the yielded bytes are read from the device again, for a hash that covers that copy too.
    """
    for pieces in chunks:
        with _staged([destinations[piece.index].place(piece) for piece in pieces]) as (views, copies):
            size_bytes, wanted_bytes = frames.receive_pieces(views), sum(piece.nbytes for piece in pieces)
            if size_bytes != wanted_bytes:
                first = destinations[pieces[0].index].wanted
                where = f"{first.name} ({first.category}) from byte {pieces[0].start}"
                raise TransferError(
                    [f"the stream is truncated: received {size_bytes} of {wanted_bytes} bytes of {where}"]
                )
            for on_host, on_device in copies:
                on_device.copy_(on_host)
                if read_back:
                    on_host.copy_(on_device)
            yield pieces, views


@contextmanager
def _staged(
    places: list[Tensor | memoryview],
) -> Iterator[tuple[list[memoryview], list[tuple[Tensor, Tensor]]]]:
    """Give host memory for every place, and (pinned part, place) for those that are on a device."""
    buffer: Tensor | None = None
    views, copies, offset = [], [], 0
    for place in places:
        if isinstance(place, memoryview):
            views.append(place)
            continue
        buffer = _take_buffer() if buffer is None else buffer
        part = buffer[offset : offset + place.numel()]
        offset += place.numel()
        views.append(memory_of(part))
        copies.append((part, place))
    try:
        yield views, copies
    finally:
        if buffer is not None:
            _idle_buffers.append(buffer)


def _take_buffer() -> Tensor:
    try:
        return _idle_buffers.pop()
    except IndexError:
        return device.pinned(CHUNK_BYTES)
