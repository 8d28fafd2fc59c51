"""Partial state: some entries of a rank's state under a header, and checksums to detect what has changed.

Hot standbys and snapshots use this format. Unlike a transfer (`transfer.py`), partial state is received
beside the live objects, so an interrupted one corrupts nothing.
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
    Destination,
    ManifestEntry,
    Reader,
    TransferError,
    chunks,
    read_back,
)

#: Each tensor is compared by SHA-256 once in this many steps.
DIGEST_STEPS = 16


class Frames(Protocol):
    """An encrypted channel, or a file."""

    def send_pieces(self, pieces: Sequence[Buffer]) -> int: ...

    def receive(self) -> bytearray: ...

    def receive_pieces(self, outs: Sequence[memoryview]) -> int: ...


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """The header of a partial state. Many messages consist of the header alone."""

    kind: str
    step: int = -1
    about: str = ""
    sums: dict[str, str] = {}  #: of tensors that the sender has, see `checksums`
    kept: list[str] = []  #: entries of the state that the receiver already has
    digests: dict[str, str] = {}  #: of the whole state; empty while it is incomplete
    manifest: list[ManifestEntry] = []


def send(channel: Frames, head: Head, entries: Sequence[Entry] = ()) -> int:
    """Send the header and the entries, and return the entries' size in bytes. Channel errors propagate."""
    manifest = [ManifestEntry(e.name, e.category, e.dtype, e.shape, e.nbytes) for e in entries]
    channel.send_pieces([msgspec.msgpack.encode(msgspec.structs.replace(head, manifest=manifest))])
    reader, sizes = Reader(list(entries)), [entry.nbytes for entry in manifest]
    for pieces in chunks(sizes):
        channel.send_pieces([reader.view(piece) for piece in pieces])
    return sum(sizes)


def receive(channel: Frames) -> Head:
    """Receive a header, whose entries `receive_entries` receives. Raises `TransferError`, channel errors."""
    try:
        return msgspec.msgpack.decode(channel.receive(), type=Head)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise TransferError([f"the header of a partial state is damaged: {error}"]) from None


def receive_entries(
    channel: Frames, head: Head, places: Mapping[str, Entry] | None = None
) -> dict[str, Entry]:
    """Receive the entries, into `places` where they fit, else into host memory. Raises like `receive`."""
    landings = [Destination(wanted, (places or {}).get(wanted.name)) for wanted in head.manifest]
    for pieces in chunks([wanted.nbytes for wanted in head.manifest]):
        views = [landings[piece.index].view(piece) for piece in pieces]
        if channel.receive_pieces(views) != sum(piece.stop - piece.start for piece in pieces):
            raise TransferError([f"a partial state is truncated in {head.manifest[pieces[0].index].name}"])
        for piece, view in zip(pieces, views, strict=True):
            landings[piece.index].finish_piece(piece, view)
    return {landing.wanted.name: landing.entry() for landing in landings}


# ------------------------------------------------------------------------------------ what has changed


def is_resident(entry: Entry) -> bool:
    """Return whether the entry is a tensor that lives in a module or an optimizer."""
    placed = entry.category in ("parameters", "optimizer", "buffers") and "#" not in entry.name
    return placed and isinstance(entry.data, Tensor)


def is_trained(entry: Entry) -> bool:
    """Return whether the entry is a parameter, or a parameter's optimizer state."""
    per_parameter = entry.category == "optimizer" and "/group" not in entry.name
    return is_resident(entry) and (per_parameter or entry.category == "parameters")


def checksums(entries: Iterable[Entry], step: int) -> dict[str, str]:
    """Checksum the resident tensors: version counters miss writes through `.data` or fused kernels.

    In each step, a rotating subset of the tensors is hashed in full.
    """
    return {
        entry.name: checksum(entry.data, whole=(zlib.crc32(entry.name.encode()) + step) % DIGEST_STEPS == 0)
        for entry in filter(is_resident, entries)
        if isinstance(entry.data, Tensor)
    }


def digests_from_sums(entries: Iterable[Entry], sums: Mapping[str, str]) -> dict[str, str]:
    """Return category -> digest, computed from `sums` and the SHA-256 of all other entries."""
    return category_digests(
        (entry, sums.get(entry.name) or hashlib.sha256(entry_bytes(entry)).hexdigest()) for entry in entries
    )


# ------------------------------------------------------------------------------ from and to the objects


def live_inventory(state: RankState) -> list[Entry]:
    """Return the inventory of a running rank. Random numbers that a loader draws meanwhile are undone."""
    rng = Rng.read(state.generators)
    try:
        entries = [entry for entry in state.inventory() if entry.category != "rng"]
    finally:
        rng.put_back()
    return [*entries, *state.rng_entries()]


def residents(state: RankState) -> dict[str, Entry]:
    """Return the live tensors of modules and optimizers, by name."""
    return {entry.name: entry for entry in state.inventory(loaders=False) if is_resident(entry)}


def check_fit(received: Mapping[str, Entry], live: Mapping[str, Entry]) -> None:
    """Raise `TransferError` unless all parameters and buffers arrived with the right dtype and shape."""
    found = [
        f"{name} is {ours.dtype}{list(ours.shape)} here, but is missing or different in the received state"
        for name, ours in live.items()
        if ours.category != "optimizer" and not _same_layout(ours, received.get(name))
    ]
    if found:
        raise TransferError(found)


def copy_into_live(received: Mapping[str, Entry], live: Mapping[str, Entry]) -> dict[str, Entry]:
    """Copy received entries into the matching `live` tensors. Return all entries, at their new locations."""
    settled = dict(received)
    for name, ours in live.items():
        if _same_layout(ours, theirs := received.get(name)):
            assert theirs is not None
            assert isinstance(ours.data, Tensor)
            assert isinstance(theirs.data, Tensor)
            ours.data.copy_(theirs.data)
            settled[name] = replace(theirs, data=ours.data)
    return settled


def install(state: RankState, settled: dict[str, Entry], before_rng: Callable[[], None]) -> None:
    """Apply the entries that are not in place yet, and read back. Raises `StateError`, `TransferError`."""
    state.apply(settled)
    before_rng()
    state.apply_rng(settled)
    if found := read_back(state, settled):
        raise TransferError(found)


def _same_layout(ours: Entry, theirs: Entry | None) -> bool:
    return theirs is not None and (ours.dtype, ours.shape) == (theirs.dtype, theirs.shape)
