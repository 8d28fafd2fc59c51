"""What is inside the parts of a rank's slot memory. See `common/local/slot_memory.py`.

Each part has the bytes of its entries, then its description in msgpack, and then the size of that.
Nothing is hashed or encrypted: a slot never leaves memory, and travels only between the fleet's agents.
"""

import contextlib
import os
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, BinaryIO, TypeVar

import msgspec
import torch
from torch import Tensor

from gridagent import wire
from gridagent.common.host.memory import MemoryClaim
from gridagent.common.local.slot_memory import FILE_HEAD, FILE_MARK, HEADER_BYTES, Header
from gridagent.train.rank.inventory import StateEntry, StateError, entry_bytes
from gridagent.train.rank.raw_trees import completed
from gridagent.train.state.tensors import read_memory
from gridagent.train.transport.partial import Head
from gridagent.train.transport.pieces import Destination, ManifestEntry, Piece, manifest_of

T = TypeVar("T")
_ALIGN_BYTES = 64
_SIZE = struct.Struct("=q")
_encode = msgspec.msgpack.Encoder().encode
#: An entry, and where it begins within its part.
Placed = tuple[ManifestEntry, int]


class Common(msgspec.Struct, frozen=True, kw_only=True):
    """The description of the common part."""

    series: str
    rank: int
    frozen: list[Placed]  #: in the common part
    residents: list[Placed]  #: at the same place in every slot
    #: As in the `Head` of a split snapshot.
    elsewhere: list[str]
    sharers: dict[str, list[int]]
    facts: dict[str, str]  #: as in a `Shard`, if a restart may load the slots
    doubled_bytes: tuple[int, int] = (0, 0)  #: at the start of the common part, and of each slot
    rest_bytes: int = 0  #: as in `Head`


class Record(msgspec.Struct, frozen=True, array_like=True):
    """The description of one slot."""

    generation: int
    step: int
    t_unix_s: float
    entries: list[Placed]  #: all but the residents


class NoRoom(Exception):
    """The entries have outgrown their part."""


def place(entries: Iterable[StateEntry], start_bytes: int = 0) -> tuple[list[Placed], int]:
    """Put entries one after another. Return their places, and the first free one."""
    placed = []
    for entry in manifest_of(entries):
        placed.append((entry, start_bytes))
        start_bytes += aligned(entry.nbytes)
    return placed, start_bytes


def place_doubled_first(entries: Sequence[StateEntry], doubled: set[str]) -> tuple[list[Placed], int, int]:
    """Return what `place` does, in the order of `entries`, and where the doubled ones end."""
    first, doubled_bytes = place(entry for entry in entries if entry.name in doubled)
    rest, end_bytes = place((entry for entry in entries if entry.name not in doubled), doubled_bytes)
    by_name = {placed[0].name: placed for placed in (*first, *rest)}
    return [by_name[entry.name] for entry in entries], end_bytes, doubled_bytes


def aligned(size_bytes: int) -> int:
    """Round a size up, so that what follows can hold any dtype."""
    return -(-size_bytes // _ALIGN_BYTES) * _ALIGN_BYTES


def tensor_at(part: memoryview, placed: Placed) -> Tensor:
    """Return a tensor whose memory is an entry's place."""
    entry, start_bytes = placed
    dtype = getattr(torch, entry.dtype)
    if not entry.nbytes:
        return torch.empty(entry.shape, dtype=dtype, device="cpu")
    raw = torch.frombuffer(part, dtype=torch.uint8, count=entry.nbytes, offset=start_bytes)
    return raw.view(dtype).view(entry.shape)


def described_bytes(description: Common | Record) -> int:
    """Return the room that `finish` needs."""
    return len(_encode(description)) + _SIZE.size


def write_entries(
    part: memoryview, entries: Sequence[StateEntry], start_bytes: int, held: dict[int, bytes]
) -> tuple[list[Placed], int]:
    """Copy entries into a part, and return what `place` does. Raises `NoRoom`.

    `held` has the packed entries that the last call has left in this part, by their place. It is updated.
    """
    placed = []
    before = held.copy()
    held.clear()
    for entry in entries:
        data = entry.data
        if type(data) is bytes:
            wanted = ManifestEntry(entry.name, entry.category, "packed", (len(data),), len(data))
        elif entry.category == "rng" and type(data) is Tensor and data.is_cpu and data.dtype is torch.uint8:
            data = read_memory(data.data_ptr(), data.nbytes)
            wanted = ManifestEntry(entry.name, "rng", "uint8", (len(data),), len(data))
        else:
            (wanted,) = manifest_of([entry])
        if start_bytes + wanted.nbytes > len(part):
            raise NoRoom
        if before.get(start_bytes) is not data:
            part[start_bytes : start_bytes + wanted.nbytes] = (
                data if type(data) is bytes else entry_bytes(entry)
            )
        if type(data) is bytes and data:
            held[start_bytes] = data
        placed.append((wanted, start_bytes))
        start_bytes += -(-wanted.nbytes // _ALIGN_BYTES) * _ALIGN_BYTES
    return placed, start_bytes


def finish(part: memoryview, description: Common | Record, start_bytes: int) -> int:
    """End a part with its description, and return the part's size. Raises `NoRoom`."""
    encoded = _encode(description)
    encoded += _SIZE.pack(len(encoded))
    end_bytes = start_bytes + len(encoded)
    if end_bytes > len(part):
        raise NoRoom
    part[start_bytes:end_bytes] = encoded
    return end_bytes


class MappedSlot:
    """One slot in a rank's whole memory. Raises `StateError`."""

    def __init__(self, memory: memoryview, wanted: wire.Snapshot) -> None:
        self._header = Header(memory)
        named = (
            one for one in self._header.slots() if (one.generation, one.step) == (wanted.epoch, wanted.step)
        )
        if (slot := next(named, None)) is None:
            raise StateError("it is no longer stored")
        self._slot = slot
        self._common_part = memory[HEADER_BYTES:][: self._header.common_bytes]
        self._part = memory[slot.offset_bytes :][: slot.size_bytes]
        with _refusing_damage():
            self.common = _description_in(self._common_part, Common)
            self.record = _description_in(self._part, Record)
        _check_identity(self.common, self.record, wanted)

    @property
    def is_whole(self) -> bool:
        """Whether nobody has begun to overwrite it."""
        return self._slot in self._header.slots()

    def entries(self) -> dict[str, StateEntry]:
        """Return its entries. Their tensors are not copied."""
        places = [(self._common_part, placed) for placed in self.common.frozen]
        places += [(self._part, placed) for placed in (*self.common.residents, *self.record.entries)]
        with _refusing_damage():
            return completed({placed[0].name: _entry_at(part, placed) for part, placed in places})


def _entry_at(part: memoryview, placed: Placed) -> StateEntry:
    entry, start_bytes = placed
    is_packed = entry.dtype == "packed"
    data = bytes(part[start_bytes:][: entry.nbytes]) if is_packed else tensor_at(part, placed)
    return StateEntry(entry.name, entry.category, data)


def _description_in(part: memoryview, kind: type[T]) -> T:
    (size_bytes,) = _SIZE.unpack(part[-_SIZE.size :])
    return msgspec.msgpack.decode(part[-_SIZE.size - size_bytes : -_SIZE.size], type=kind)


def _check_identity(common: Common, record: Record, wanted: wire.Snapshot) -> None:
    found = (common.series, common.rank, record.generation, record.step)
    if found != (wanted.series, wanted.rank, wanted.epoch, wanted.step):
        raise StateError(f"it is a different slot: {found}")


@contextlib.contextmanager
def _refusing_damage() -> Iterator[None]:
    try:
        yield
    except (struct.error, msgspec.MsgspecError, ValueError, RuntimeError) as error:
        raise StateError(f"it is damaged: {error}") from error


def read(file: BinaryIO, wanted: wire.Snapshot, claim: MemoryClaim) -> tuple[Head, dict[str, StateEntry]]:
    """Read a fetched slot as if it were a snapshot without digests. Raises `StateError` and `OSError`."""
    with _refusing_damage():
        mark, common_bytes, omitted_common_bytes, omitted_slot_bytes = FILE_HEAD.unpack(
            file.read(FILE_HEAD.size)
        )
        if mark != FILE_MARK:
            raise StateError("another release of gridagent has written it")
        slot_start_bytes = FILE_HEAD.size + common_bytes
        common = _description(file, slot_start_bytes, Common)
        record = _description(file, file.seek(0, os.SEEK_END), Record)
        _check_identity(common, record, wanted)
        if (omitted_common_bytes, omitted_slot_bytes) not in ((0, 0), common.doubled_bytes):
            raise StateError("it lacks entries that no other node has")
        frozen = _moved(common.frozen, omitted_common_bytes)
        changing = _moved([*common.residents, *record.entries], omitted_slot_bytes)
        entries = _entries(file, FILE_HEAD.size, frozen, claim)
        entries = completed(entries | _entries(file, slot_start_bytes, changing, claim))
    omitted = [entry.name for entry, _ in (*common.frozen, *common.residents) if entry.name not in entries]
    return Head(
        "slot",
        record.step,
        kept=[*common.elsewhere, *omitted],
        sharers=common.sharers,
        t_unix_s=record.t_unix_s,
        rest_bytes=common.rest_bytes,
    ), entries


def _moved(placed: list[Placed], omitted_bytes: int) -> list[Placed]:
    """Return the places in a part whose start is omitted."""
    return [(entry, at - omitted_bytes) for entry, at in placed if at >= omitted_bytes]


def _description(file: BinaryIO, end_bytes: int, kind: type[T]) -> T:
    file.seek(end_bytes - _SIZE.size)
    (size_bytes,) = _SIZE.unpack(file.read(_SIZE.size))
    file.seek(end_bytes - _SIZE.size - size_bytes)
    return msgspec.msgpack.decode(file.read(size_bytes), type=kind)


def _entries(file: Any, start_bytes: int, placed: list[Placed], claim: MemoryClaim) -> dict[str, StateEntry]:
    entries = {}
    for wanted, at in placed:
        destination = Destination(wanted, None)
        file.seek(start_bytes + at)
        if file.readinto(destination.place(Piece(0, 0, wanted.nbytes))) != wanted.nbytes:
            raise StateError(f"it is damaged: {wanted.name} is cut off")
        claim.filled(wanted.nbytes)
        entries[wanted.name] = destination.entry()
    return entries
