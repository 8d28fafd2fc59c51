"""Partial state: some entries of a rank's state under a header, and checksums to detect what has changed.

Hot standbys and snapshots use this format. Unlike a transfer (`transfer.py`), partial state can be received
beside the live objects, so an interrupted one corrupts nothing.
"""

import hashlib
import math
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

import msgspec
from torch import Tensor

from gridagent.train.common import device
from gridagent.train.rank.inventory import RankState, StateEntry, category_digests, entry_bytes
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.rng import Rng
from gridagent.train.state.tensors import computable
from gridagent.train.transport import frames
from gridagent.train.transport.frames import Frames
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.pieces import (
    PLACED,
    Destination,
    ManifestEntry,
    TransferError,
    chunks,
    destinations_in,
    grid_checksum,
    manifest_of,
)
from gridagent.train.transport.transfer import read_back
from gridagent.wire import Hash

#: Each tensor is compared more closely once in this many steps.
DIGEST_STEPS = 16
#: Up to this size by SHA-256. Hashing larger ones on the host would cost a large model seconds per step.
_HASHED_BYTES_MAX = 1 << 20


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """The header of a partial state. Many messages consist of the header alone."""

    kind: str
    step: int = -1
    about: str = ""
    sums: dict[str, str] = {}  #: of tensors that the sender has, see `checksums`
    kept: list[str] = []  #: entries of the state that the receiver already has
    digests: dict[str, str] = {}  #: of the whole state; empty while it is incomplete
    manifest: list[ManifestEntry] = []
    #: Of a split snapshot, by category: the ranks whose snapshots have the `kept` entries, and this rank.
    sharers: dict[str, list[int]] = {}
    hash: Hash = "sha256"  #: of a snapshot's entries, from which its `digests` follow
    t_unix_s: float = 0.0  #: when a snapshot was begun; 0: unknown
    #: For a hot standby: the generation of the rank's slot at this boundary, or -1; and what that leaves out.
    slot_generation: int = -1
    elsewhere: list[str] = []
    rest_bytes: int = 0  #: of a slot: the memory that it takes to add the sharers' parts


def send(channel: Frames, head: Head, entries: Sequence[StateEntry] = ()) -> int:
    """Send the header and the entries, and return the entries' size in bytes. Channel errors propagate."""
    sizes = _announce(channel, head, entries)
    for _, views in frames.read(entries, chunks(sizes)):
        channel.send_pieces(views)
    return sum(sizes)


def send_and_free(channel: Frames, head: Head, entries: list[StateEntry]) -> int:
    """Like `send`, but drop each entry from the list once it is sent, so that its memory is freed."""
    sizes, freed = _announce(channel, head, entries), 0
    for pieces, views in frames.read(entries, chunks(sizes)):
        channel.send_pieces(views)
        for at in range(freed, freed := pieces[-1].index):
            entries[at] = StateEntry(entries[at].name, entries[at].category, b"")
    entries.clear()
    return sum(sizes)


def send_over(transport: Transport, head: Head, entries: Sequence[StateEntry]) -> int:
    """Like `send`, for a peer that calls `receive` and then `receive_into` or `receive_beside`."""
    sizes = _announce(transport.channel, head, entries)
    transport.send(entries)
    return sum(sizes)


def _announce(channel: Frames, head: Head, entries: Sequence[StateEntry]) -> list[int]:
    manifest = manifest_of(entries)
    channel.send_pieces([msgspec.msgpack.encode(msgspec.structs.replace(head, manifest=manifest))])
    return [entry.nbytes for entry in manifest]


def receive(channel: Frames) -> Head:
    """Receive a header, whose entries `receive_entries` receives. Raises `TransferError`, channel errors."""
    try:
        return msgspec.msgpack.decode(channel.receive(), type=Head)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise TransferError([f"the header of a partial state is damaged: {error}"]) from None


def receive_entries(channel: Frames, head: Head) -> dict[str, StateEntry]:
    """Receive the entries of `send` into host memory. Raises like `receive`."""
    destinations = [Destination(wanted, None) for wanted in head.manifest]
    for _ in frames.receive(
        channel, destinations, chunks([w.nbytes for w in head.manifest]), read_back=False
    ):
        pass
    return _entries(destinations)


def receive_into(transport: Transport, head: Head, places: Mapping[str, StateEntry]) -> dict[str, StateEntry]:
    """Receive the entries of `send_over`, straight into `places` where they fit. Raises like `receive`."""
    destinations = destinations_in(places, head.manifest)
    transport.receive(destinations)
    return _entries(destinations)


def receive_beside(transport: Transport, head: Head, live: Mapping[str, StateEntry]) -> dict[str, StateEntry]:
    """Like `receive_into`, but `live` changes only once everything has arrived.

    Until then a tensor waits on the device if all fit into half of the free memory, else on the host.
    """
    waiting = {w.name: w.nbytes for w in head.manifest if w.on_device and w.name in live}
    fits = waiting and 2 * sum(waiting.values()) < (device.free_bytes() or 0)
    destinations = [
        Destination(wanted, None, device.current() if fits else None)
        if wanted.name in waiting
        else destinations_in({}, [wanted])[0]
        for wanted in head.manifest
    ]
    transport.receive(destinations)
    return copy_into_live(_entries(destinations), live)


def _entries(destinations: list[Destination]) -> dict[str, StateEntry]:
    return {destination.wanted.name: destination.entry() for destination in destinations}


# ------------------------------------------------------------------------------------ what has changed


def is_resident(entry: StateEntry) -> bool:
    """Return whether the entry is a tensor that lives in a module or an optimizer."""
    placed = entry.category in PLACED and "#" not in entry.name
    return placed and isinstance(entry.data, Tensor)


def is_trained(entry: StateEntry) -> bool:
    """Return whether the entry is a parameter, or a parameter's optimizer state."""
    per_parameter = entry.category == "optimizer" and "/group" not in entry.name
    return is_resident(entry) and (per_parameter or entry.category == "parameters")


def checksums(entries: Iterable[StateEntry], step: int) -> dict[str, str]:
    """Checksum the resident tensors: version counters miss writes through `.data` or fused kernels.

    In each step, a rotating subset of the tensors is compared more closely.
    """
    return {
        entry.name: _checksum(
            entry.data, closely=(zlib.crc32(entry.name.encode()) + step) % DIGEST_STEPS == 0
        )
        for entry in filter(is_resident, entries)
        if isinstance(entry.data, Tensor)
    }


def _checksum(tensor: Tensor, *, closely: bool) -> str:
    if closely and tensor.nbytes > _HASHED_BYTES_MAX:
        return f"{tensor.dtype} {tuple(tensor.shape)} {grid_checksum(tensor)}"
    return checksum(tensor, whole=closely)


def digests_from_sums(entries: Iterable[StateEntry], sums: Mapping[str, str]) -> dict[str, str]:
    """Return category -> digest, computed from `sums` and the SHA-256 of all other entries."""
    return category_digests(
        (entry, sums.get(entry.name) or hashlib.sha256(entry_bytes(entry)).hexdigest()) for entry in entries
    )


# ------------------------------------------------------------------------------ from and to the objects


def live_inventory(state: RankState) -> list[StateEntry]:
    """Return the inventory of a running rank. Random numbers that a loader draws meanwhile are undone."""
    rng = Rng.read(state.generators)
    try:
        entries = [entry for entry in state.inventory(variables=True) if entry.category != "rng"]
    finally:
        rng.put_back()
    return [*entries, *state.rng_entries()]


def saved_inventory(state: RankState) -> list[StateEntry]:
    """Return the `live_inventory`, with the fingerprint against which its load is checked."""
    return [*live_inventory(state), *state.fingerprint_entries()]


def residents(state: RankState) -> dict[str, StateEntry]:
    """Return the live tensors of modules and optimizers, by name."""
    return {entry.name: entry for entry in state.inventory(loaders=False) if is_resident(entry)}


def check_fit(received: Mapping[str, StateEntry], live: Mapping[str, StateEntry]) -> None:
    """Raise `TransferError` unless all parameters and buffers arrived with the right dtype and shape."""
    found = [
        f"{name} is {ours.dtype}{list(ours.shape)} here, but is missing or different in the received state"
        for name, ours in live.items()
        if ours.category != "optimizer" and not _same_layout(ours, received.get(name))
    ]
    if found:
        raise TransferError(found)


def check_model(received: Mapping[str, StateEntry], live: Mapping[str, StateEntry]) -> None:
    """Like `check_fit`, but also refuse a parameter that this process lacks."""
    check_fit(received, live)
    if added := [name for name, one in received.items() if one.category == "parameters" and name not in live]:
        raise TransferError([f"the saved state contains {added[0]}, but this script has no such parameter"])


def diverged_entry(entries: Iterable[StateEntry]) -> str:
    """Return the name of a parameter, or of its optimizer state, that is not finite; "" if all are."""
    for entry in filter(is_trained, entries):
        if isinstance(entry.data, Tensor) and _diverged(entry.data):
            return entry.name
    return ""


def _diverged(tensor: Tensor) -> bool:
    """Return whether the tensor holds NaN or infinity. Minus infinity is allowed, because masks use it."""
    tensor = computable(tensor)
    if not tensor.is_floating_point():
        return not tensor.isfinite().all()
    return bool(tensor.numel()) and not tensor.max() < math.inf  # the maximum of a NaN is NaN


def copy_into_live(
    received: Mapping[str, StateEntry], live: Mapping[str, StateEntry]
) -> dict[str, StateEntry]:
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


def install(
    state: RankState,
    settled: dict[str, StateEntry],
    before_rng: Callable[[], None],
    *,
    changes_only: bool = False,
) -> None:
    """Apply the entries that are not in place yet, and read back. Raises `StateError`, `TransferError`."""
    state.apply(settled, changes_only=changes_only)
    before_rng()
    state.apply_rng(settled)
    if found := read_back(state, settled):
        raise TransferError(found)


def load_own_copy(state: RankState) -> None:
    """Copy the state, overwrite it with garbage, and load the copy: the self-test. Raises like `install`."""
    copies = {
        entry.name: entry if isinstance(entry.data, bytes) else replace(entry, data=entry.data.clone())
        for entry in saved_inventory(state)
    }
    state.poison()
    install(state, copy_into_live(copies, residents(state)), lambda: None)


def _same_layout(ours: StateEntry, theirs: StateEntry | None) -> bool:
    return theirs is not None and (ours.dtype, ours.shape) == (theirs.dtype, theirs.shape)
