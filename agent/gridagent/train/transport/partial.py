"""Some parts of a rank's state under a head that says what they are for, and how to tell what has changed.

Shadows and snapshots travel in parcels. Unlike a transfer (`transfer.py`) a parcel lands beside the live
objects: one that breaks off has spoilt nothing.
"""

import hashlib
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

import msgspec
from torch import Tensor

from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.inventory import Entry, RankState, category_digests, entry_bytes
from gridagent.train.state.rng import Rng
from gridagent.train.transport.encrypted import Buffer
from gridagent.train.transport.transfer import (
    Landing,
    ManifestEntry,
    Reader,
    TransferError,
    chunks,
    read_back,
)

#: Within so many steps each tensor is compared by SHA-256 once.
DIGEST_STEPS = 16


class Frames(Protocol):
    """A sealed channel, or a file."""

    def send_pieces(self, pieces: Sequence[Buffer]) -> int: ...

    def receive(self) -> bytearray: ...

    def receive_pieces(self, outs: Sequence[memoryview]) -> int: ...


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """Comes first; many a parcel is no more."""

    kind: str
    step: int = -1
    about: str = ""
    sums: dict[str, str] = {}  #: of tensors that the sender has, see `checksums`
    kept: list[str] = []  #: parts that belong to it and that the receiver has already
    digests: dict[str, str] = {}  #: of the whole state; none while it is not whole
    manifest: list[ManifestEntry] = []


def send(channel: Frames, head: Head, entries: Sequence[Entry] = ()) -> int:
    """Returns the bytes of the entries. Raises what the channel does."""
    manifest = [ManifestEntry(e.name, e.category, e.dtype, e.shape, e.nbytes) for e in entries]
    channel.send_pieces([msgspec.msgpack.encode(msgspec.structs.replace(head, manifest=manifest))])
    reader, sizes = Reader(list(entries)), [entry.nbytes for entry in manifest]
    for pieces in chunks(sizes):
        channel.send_pieces([reader.view(piece) for piece in pieces])
    return sum(sizes)


def receive(channel: Frames) -> Head:
    """The next head; `land` takes what it announces. Raises `TransferError`, and what the channel does."""
    try:
        return msgspec.msgpack.decode(channel.receive(), type=Head)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise TransferError([f"the head of a parcel is damaged: {error}"]) from None


def land(channel: Frames, head: Head, places: Mapping[str, Entry] | None = None) -> dict[str, Entry]:
    """The entries by name, in `places` where they fit, else in host memory. Raises as `receive`."""
    landings = [Landing(wanted, (places or {}).get(wanted.name)) for wanted in head.manifest]
    for pieces in chunks([wanted.nbytes for wanted in head.manifest]):
        views = [landings[piece.index].view(piece) for piece in pieces]
        if channel.receive_pieces(views) != sum(piece.stop - piece.start for piece in pieces):
            raise TransferError([f"a parcel is cut off in {head.manifest[pieces[0].index].name}"])
        for piece, view in zip(pieces, views, strict=True):
            landings[piece.index].landed(piece, view)
    return {landing.wanted.name: landing.entry() for landing in landings}


# ------------------------------------------------------------------------------------ what has changed


def is_resident(entry: Entry) -> bool:
    """Is it a tensor that has its place in a module or an optimizer?"""
    placed = entry.category in ("parameters", "optimizer", "buffers") and "#" not in entry.name
    return placed and isinstance(entry.data, Tensor)


def is_trained(entry: Entry) -> bool:
    """Is it a parameter, or what an optimizer keeps of one?"""
    of_one = entry.category == "optimizer" and "/group" not in entry.name
    return is_resident(entry) and (of_one or entry.category == "parameters")


def checksums(entries: Iterable[Entry], step: int) -> dict[str, str]:
    """Of the resident tensors, by content: versions do not tell of writes through `.data` or fused kernels.

    Those whose turn it is in this step are hashed whole.
    """
    return {
        entry.name: checksum(entry.data, whole=(zlib.crc32(entry.name.encode()) + step) % DIGEST_STEPS == 0)
        for entry in filter(is_resident, entries)
        if isinstance(entry.data, Tensor)
    }


def proof(entries: Iterable[Entry], sums: Mapping[str, str]) -> dict[str, str]:
    """Category -> digest, over `sums` and the SHA-256 of all else."""
    return category_digests(
        (entry, sums.get(entry.name) or hashlib.sha256(entry_bytes(entry)).hexdigest()) for entry in entries
    )


# ------------------------------------------------------------------------------ from and to the objects


def undisturbed(state: RankState) -> list[Entry]:
    """The inventory of a rank that trains on: what a loader draws to tell its state is put back."""
    rng = Rng.read(state.generators)
    try:
        entries = [entry for entry in state.inventory() if entry.category != "rng"]
    finally:
        rng.put_back()
    return [*entries, *state.rng_entries()]


def residents(state: RankState) -> dict[str, Entry]:
    """The live tensors of modules and optimizers, by name."""
    return {entry.name: entry for entry in state.inventory(loaders=False) if is_resident(entry)}


def check_fit(came: Mapping[str, Entry], live: Mapping[str, Entry]) -> None:
    """Raises `TransferError` unless all parameters and buffers came, in their shapes."""
    found = [
        f"{name} is {ours.dtype}{list(ours.shape)} here, and did not come so"
        for name, ours in live.items()
        if ours.category != "optimizer" and not _alike(ours, came.get(name))
    ]
    if found:
        raise TransferError(found)


def settle(came: Mapping[str, Entry], live: Mapping[str, Entry]) -> dict[str, Entry]:
    """Copies what came into the `live` tensors that it is for. Returns all of it, where it lies now."""
    settled = dict(came)
    for name, ours in live.items():
        if _alike(ours, theirs := came.get(name)):
            assert theirs is not None
            assert isinstance(ours.data, Tensor)
            assert isinstance(theirs.data, Tensor)
            ours.data.copy_(theirs.data)
            settled[name] = replace(theirs, data=ours.data)
    return settled


def install(state: RankState, settled: dict[str, Entry], before_rng: Callable[[], None]) -> None:
    """Sets all that is not in its place yet, and reads it back. Raises `StateError`, `TransferError`."""
    state.apply(settled)
    before_rng()
    state.apply_rng(settled)
    if found := read_back(state, settled):
        raise TransferError(found)


def _alike(ours: Entry, theirs: Entry | None) -> bool:
    return theirs is not None and (ours.dtype, ours.shape) == (theirs.dtype, theirs.shape)
