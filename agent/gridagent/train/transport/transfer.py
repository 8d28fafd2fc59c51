"""Move a rank's whole state from source to target over a `Transport`, and verify it.

The target lists its hash algorithms. The source sends the fastest that both have and the manifest (name,
category, dtype, shape, bytes of every entry), then the entries, then the trailer (hash of every entry, digest
of every category). The target receives straight into its tensors, and checks completeness, hashes and
finiteness. Besides the state, both ends hold a few chunks, and copies of tensors that are not contiguous.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import msgspec
import torch
from torch import Tensor

from gridagent.train.rank.inventory import ATTRIBUTES, RankState, StateEntry, category_digests
from gridagent.train.rank.inventory import digests as state_digests
from gridagent.train.state.hashes import known_hashes
from gridagent.train.state.tensors import computable
from gridagent.train.transport.encrypted import GATHER_BYTES
from gridagent.train.transport.fault_injection import NO_DAMAGE, Damage
from gridagent.train.transport.interface import Transport
from gridagent.train.transport.pieces import (
    PLACED,
    Destination,
    ManifestEntry,
    Piece,
    TransferError,
    destinations_in,
    manifest_of,
)
from gridagent.wire import Hash, Transferred

#: Parts no larger than this are read back from the live objects and compared once more.
_SMALL_BYTES = 1 << 20


class Trailer(msgspec.Struct, frozen=True):
    """The end of a stream: the hashes that its bytes must have."""

    hashes: list[str]  #: of each entry, in manifest order
    digests: dict[str, str]  #: category -> digest, over the live state of the source


@dataclass
class TransferReport:
    """What one end did. Times in milliseconds, on this end's clock."""

    digests: dict[str, str]
    nbytes: int
    parts_ms: dict[str, float] = field(default_factory=dict)
    key_id: str = ""  #: of the channel
    transferred: Transferred | None = None  #: None at a target, unless it was a hot standby
    missed: list[str] = field(default_factory=list)  #: variables that could not be set, or sent


# ------------------------------------------------------------------------------------------------ source


def send_state(
    transport: Transport,
    entries: list[StateEntry],
    live_rng: Callable[[], list[StateEntry]],
    damage: Damage = NO_DAMAGE,
) -> TransferReport:
    """Stream `entries` and return a report with the digests of the live state.

    Args:
        live_rng: reads the random states again at the end. The target must match the digest of the live
            generators, not that of what was sent.
        damage: corrupts the transfer on purpose (demo, damage matrix).

    Raises:
        ChannelError: the channel failed.
    """
    started_s = time.perf_counter()
    channel = transport.channel
    entries = sorted(damage.entries(entries), key=lambda e: e.nbytes >= GATHER_BYTES)  # small ones together
    manifest = manifest_of(entries)
    theirs = _decode(channel.receive(), list[str], "list of hashes")
    algorithm: Hash = next((name for name in known_hashes() if name in theirs), "sha256")
    channel.send_value((algorithm, damage.manifest(manifest)))
    begun_s = time.perf_counter()
    hashes = transport.send(entries, algorithm, damage)
    transport_s = time.perf_counter() - begun_s
    digests = category_digests(zip(entries, hashes, strict=True))
    digests["rng"] = state_digests(live_rng(), algorithm)["rng"]
    channel.send(msgspec.msgpack.encode(Trailer(hashes, digests)), last=True)
    total_s = time.perf_counter() - started_s
    parts_s = {"capture": total_s - transport_s, "transport": transport_s, "send_total": total_s}
    parts_ms = {part: took_s * 1e3 for part, took_s in parts_s.items()}
    nbytes = sum(entry.nbytes for entry in manifest)
    transferred = msgspec.structs.replace(transport.describe(), sent_bytes=nbytes, sent_s=transport_s)
    return TransferReport(digests, nbytes, parts_ms, channel.key_id, transferred)


# ------------------------------------------------------------------------------------------------ target


def receive_state(
    transport: Transport,
    state: RankState,
    before_rng: Callable[[], None] = lambda: None,
    damage: Damage = NO_DAMAGE,
) -> TransferReport:
    """Receive into `state`, verify everything and apply it. RNG states are set last.

    Args:
        before_rng: runs when all but the random states is in place. A loader is re-opened there, because
            that may draw random numbers.

    Raises:
        TransferError: verification failed; lists every defect found.
        ChannelError: the channel failed.
    """
    channel = transport.channel
    channel.send_value(known_hashes())
    live = {entry.name: entry for entry in state.inventory(loaders=False)}  # while waiting for the source
    sent, _ = channel.receive_frame()
    started_s = time.perf_counter()
    algorithm, manifest = _decode(sent, tuple[Hash, list[ManifestEntry]], "manifest")
    _check_manifest(manifest, live, set(state.loaders))
    destinations, finiteness = destinations_in(live, manifest), _Finiteness()

    def arrived(destination: Destination, segment: Piece) -> None:
        if destination.wanted.nbytes >= GATHER_BYTES:
            damage.hold("target", "RECEIVING")
            finiteness.check_segment(destination, segment)

    hashes = transport.receive(destinations, algorithm, arrived)
    finiteness.check_small(destinations)
    sent, last = channel.receive_frame()
    received_s = time.perf_counter()
    trailer = _decode(sent, Trailer, "trailer")
    if not last:
        raise TransferError(["the stream does not end where its manifest says"])
    found = _compare(destinations, hashes, trailer, finiteness.failed)
    if found:
        raise TransferError(found)
    received = {destination.wanted.name: destination.entry() for destination in destinations}
    state.apply(received)
    before_rng()
    state.apply_rng(received)
    found = read_back(state, received)
    digests = category_digests(zip(received.values(), hashes, strict=True))
    found += [
        f"{name}: received digest {value[:12]}, source digest {trailer.digests.get(name, 'none')[:12]}"
        for name, value in digests.items()
        if value != trailer.digests.get(name)
    ]
    if found:
        raise TransferError(found)
    ended_s = time.perf_counter()
    parts_ms = {"verify": (ended_s - received_s) * 1e3, "receive_total": (ended_s - started_s) * 1e3}
    return TransferReport(digests, sum(wanted.nbytes for wanted in manifest), parts_ms, channel.key_id)


def _decode(data: bytearray, kind: Any, what: str) -> Any:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise TransferError([f"the {what} is damaged: {error}"]) from None


def _check_manifest(manifest: list[ManifestEntry], live: dict[str, StateEntry], loaders: set[str]) -> None:
    """Check completeness: all that the target's own objects hold must be announced, in the same shape."""
    found = []
    announced = {wanted.name: wanted for wanted in manifest}
    if len(announced) != len(manifest):
        found.append("the manifest names a part twice")
    for name, entry in live.items():
        wanted = announced.get(name)
        if wanted is None:
            found.append(f"{name} ({entry.category}) is part of the rank but not in the manifest")
        elif (
            entry.category in ("parameters", "buffers")
            and entry.dtype != "packed"
            and ((entry.dtype, entry.shape) != (wanted.dtype, wanted.shape))
        ):
            found.append(
                f"{name} is {wanted.dtype}{list(wanted.shape)} in the manifest,"
                f" {entry.dtype}{list(entry.shape)} here"
            )
    for name, wanted in announced.items():
        known = (
            name in live
            or wanted.category == "optimizer"
            or wanted.category == "other"
            or name.startswith("rng/numpy")
        )
        if not known:
            found.append(f"{name} ({wanted.category}) is in the manifest but not part of the rank here")
    found += [
        f"{name} (other) is part of the rank but not in the manifest"
        for name in loaders
        if name not in announced
    ]
    if found:
        raise TransferError(found)


class _Finiteness:
    """Finds the entries that hold NaN or infinity. A buffer may hold infinities: an attention mask does."""

    def __init__(self) -> None:
        self.failed: set[str] = set()

    def check_segment(self, destination: Destination, segment: Piece) -> None:
        """Check a segment of a large entry as it arrives."""
        if (tensor := destination.tensor) is not None:
            width = tensor.element_size()
            self._check(destination.wanted, tensor.view(-1)[segment.start // width : segment.stop // width])

    def check_small(self, destinations: list[Destination]) -> None:
        """Check the small entries. One sum per dtype and device suffices if all are finite."""
        alike: dict[tuple[torch.dtype, torch.device], list[tuple[ManifestEntry, Tensor]]] = {}
        for destination in destinations:
            if (tensor := destination.tensor) is not None and destination.wanted.nbytes < GATHER_BYTES:
                alike.setdefault((tensor.dtype, tensor.device), []).append((destination.wanted, tensor))
        for group in alike.values():
            if not _sum_is_finite(torch.cat([tensor.view(-1) for _, tensor in group])):
                for wanted, tensor in group:
                    self._check(wanted, tensor)

    def _check(self, wanted: ManifestEntry, values: Tensor) -> None:
        values = computable(values)
        if _sum_is_finite(values):
            return
        if (torch.isnan(values) if wanted.category == "buffers" else ~torch.isfinite(values)).any():
            self.failed.add(wanted.name)


def _sum_is_finite(tensor: Tensor) -> bool:
    return not tensor.is_floating_point() or math.isfinite(computable(tensor).sum().item())


def _compare(
    destinations: list[Destination], hashes: list[str], trailer: Trailer, not_finite: set[str]
) -> list[str]:
    if len(trailer.hashes) != len(destinations):
        return [f"the trailer has {len(trailer.hashes)} hashes for {len(destinations)} parts"]
    found = []
    for destination, ours, theirs in zip(destinations, hashes, trailer.hashes, strict=True):
        name = f"{destination.wanted.name} ({destination.wanted.category})"
        if ours != theirs:
            found.append(f"{name} does not match the source's hash")
        elif destination.wanted.category in PLACED and destination.wanted.name in not_finite:
            found.append(f"{name} holds NaN or infinity")
    return found


def read_back(state: RankState, received: dict[str, StateEntry]) -> list[str]:
    """Read small entries back from the live objects, and return a defect for each that was not set."""
    found = []
    for entry in state.inventory(loaders=False):
        other = received.get(entry.name)
        if other is None:
            found.append(f"{entry.name} ({entry.category}) did not arrive")
        elif (
            entry.nbytes <= _SMALL_BYTES
            and entry.category in ("rng", "other", "optimizer")
            and not (entry.name.endswith(ATTRIBUTES) or _same(entry, other))
        ):
            found.append(f"{entry.name} ({entry.category}) reads back differently after it was set")
    return found


def _same(first: StateEntry, other: StateEntry) -> bool:
    if isinstance(first.data, bytes) or isinstance(other.data, bytes):
        return first.data == other.data if type(first.data) is type(other.data) else False
    return (
        first.data is other.data
        or first.data.data_ptr() == other.data.data_ptr()
        or torch.equal(first.data, other.data.to(first.data.device))
    )
