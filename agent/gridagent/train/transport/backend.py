"""The transport "backend": point-to-point sends of the job's own backend, from device to device. Unencrypted.

It carries the large tensors of modules and optimizers, and gradients. Both ends checksum them on the device.
Those checksums, and all other entries (random states, loaders, small tensors), take the encrypted streams.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

import torch
from torch import Tensor

from gridagent import wire
from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.transport.encrypted import GATHER_BYTES
from gridagent.train.transport.fault_injection import NO_DAMAGE, Damage
from gridagent.train.transport.interface import Arrived
from gridagent.train.transport.pair import Pair
from gridagent.train.transport.pieces import (
    PLACED,
    Destination,
    Piece,
    Reader,
    TransferError,
    combined,
    grid_checksum,
    segments,
)
from gridagent.train.transport.streams import Streams

#: A message takes a millisecond on a fast fabric, or fits a CPU's cache.
DEVICE_MESSAGE_BYTES, HOST_MESSAGE_BYTES = 64 << 20, 8 << 20
#: Messages in flight, so that the link is busy while one is checksummed.
_WINDOW = 3
_T = TypeVar("_T")


class Backend:
    """A `Transport` over a connected `pair`."""

    def __init__(self, streams: Streams, pair: Pair) -> None:
        self.channel = streams.channel
        self._streams, self._pair = streams, pair
        self._carried_bytes = 0

    @property
    def moved_bytes(self) -> int:
        return self._streams.moved_bytes + self._carried_bytes

    def send(
        self, entries: Sequence[StateEntry], algorithm: wire.Hash | None = None, damage: Damage = NO_DAMAGE
    ) -> list[str]:
        device.synchronize()  # first, so that the target's receive does not spin while our stream is busy
        direct = [self._is_direct(entry) for entry in entries]
        self.channel.send_value(direct)
        large, rest = _split(entries, direct)
        hashes = self._streams.send(rest, algorithm, damage)
        sums = self._carry([entry.nbytes for entry in large], Reader(large).place, damage, lambda _: None)
        self.channel.send_value(sums)
        return _merged(sums, hashes, direct) if algorithm else []

    def receive(
        self,
        destinations: Sequence[Destination],
        algorithm: wire.Hash | None = None,
        arrived: Arrived | None = None,
    ) -> list[str]:
        device.synchronize()
        direct = self.channel.receive_value(list[bool])
        large, rest = _split(destinations, direct)
        hashes = self._streams.receive(rest, algorithm, arrived)
        sums = self._carry(
            [destination.wanted.nbytes for destination in large],
            lambda piece: large[piece.index].place(piece),
            NO_DAMAGE,
            lambda piece: arrived(large[piece.index], piece) if arrived else None,
        )
        if found := [
            f"{destination.wanted.name} ({destination.wanted.category}) does not match the source's hash"
            for destination, ours, theirs in zip(
                large, sums, self.channel.receive_value(list[str]), strict=True
            )
            if ours != theirs
        ]:
            raise TransferError(found)
        return _merged(sums, hashes, direct) if algorithm else []

    def describe(self) -> wire.Transferred:
        return wire.Transferred(transport="backend")

    def close(self) -> None:
        self._pair.close()
        self._streams.close()

    def _is_direct(self, entry: StateEntry) -> bool:
        here = isinstance(entry.data, Tensor) and entry.data.device == self._pair.device
        return here and entry.category in PLACED and entry.nbytes >= GATHER_BYTES

    def _carry(
        self,
        sizes: list[int],
        place_of: Callable[[Piece], Tensor | memoryview],
        damage: Damage,
        done: Callable[[Piece], None],
    ) -> list[str]:
        """Send or receive entries of these sizes, and return the checksum of each in its place."""
        pair = self._pair
        message_bytes = HOST_MESSAGE_BYTES if pair.device.type == "cpu" else DEVICE_MESSAGE_BYTES
        sums: list[list[str]] = [[] for _ in sizes]

        def finish(piece: Piece, place: Tensor, message: Tensor, work: Any) -> None:
            pair.finish(work)
            if message.device != place.device:
                place.copy_(message)
            sums[piece.index].append(grid_checksum(place))
            self._carried_bytes += piece.nbytes
            done(piece)

        def carry_all() -> None:
            in_flight: deque[tuple[Piece, Tensor, Tensor, Any]] = deque()
            for number, piece in enumerate(segments(sizes, message_bytes)):
                found = place_of(piece)
                place = found if isinstance(found, Tensor) else torch.frombuffer(found, dtype=torch.uint8)
                if place.device == pair.device:
                    message = damage.message(place, number)
                else:  # a target without room on its device
                    message = torch.empty(piece.nbytes, dtype=torch.uint8, device=pair.device)
                in_flight.append((piece, place, message, pair.start(message)))
                if len(in_flight) == _WINDOW:
                    finish(*in_flight.popleft())
            while in_flight:
                finish(*in_flight.popleft())

        if sizes:
            pair.run(carry_all, self.channel.timeout_s)
        return [combined(parts) for parts in sums]


def _split(items: Iterable[_T], direct: list[bool]) -> tuple[list[_T], list[_T]]:
    pairs = list(zip(items, direct, strict=True))
    return [item for item, chosen in pairs if chosen], [item for item, chosen in pairs if not chosen]


def _merged(sums: list[str], hashes: list[str], direct: list[bool]) -> list[str]:
    large, rest = iter(sums), iter(hashes)
    return [next(large if chosen else rest) for chosen in direct]
