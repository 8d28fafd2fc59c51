"""Stream a rank's state from source to target, in large encrypted frames.

The target lists its hash algorithms. The source sends the fastest that both have and the manifest (name,
category, dtype, shape, bytes of every entry), then all bytes as one virtual stream cut into chunks, then the
trailer (hash of every entry, digest of every category). Chunks are encrypted straight from the tensors'
memory. The target decrypts each straight into its tensors, hashes the result, and checks completeness, hashes
and finiteness. At both ends, hashing runs in separate threads.

Both ends hold one encrypted chunk besides the state itself, whatever its size (tensors that are not
contiguous CPU memory pass through host copies of a chunk).
"""

import queue
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import msgspec
import torch
from torch import Tensor

from gridagent.errors import GridagentError
from gridagent.train.state.hashes import hasher, known_hashes
from gridagent.train.state.inventory import Entry, RankState, category_digests, flat_bytes
from gridagent.train.state.inventory import digests as state_digests
from gridagent.train.state.packing import memory_of
from gridagent.train.transport.encrypted import GATHER_BYTES, EncryptedSocket
from gridagent.wire import Hash

CHUNK_BYTES = 4 << 20
_HASH_THREADS = 2
#: Chunks that may wait to be hashed: bounds the host copies of what is not CPU memory.
_WAITING = 4
#: Parts no larger than this are read back from the live objects and compared once more.
_SMALL_BYTES = 1 << 20


class TransferError(GridagentError):
    """The transfer failed verification or broke off. `found` has one line per defect."""

    def __init__(self, found: list[str]) -> None:
        super().__init__("; ".join(found))
        self.found = found


class ManifestEntry(msgspec.Struct, frozen=True, array_like=True):
    """One entry as it is announced: an `inventory.Entry` without the data."""

    name: str
    category: str
    dtype: str
    shape: tuple[int, ...]
    nbytes: int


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


@dataclass(frozen=True, slots=True)
class Piece:
    """Bytes [start, stop) of one entry."""

    index: int
    start: int
    stop: int


def chunks(sizes: list[int], chunk_bytes: int = CHUNK_BYTES) -> Iterator[list[Piece]]:
    """Cut the concatenation of entries with these sizes into chunks, each a list of pieces."""
    chunk: list[Piece] = []
    free_bytes = chunk_bytes
    for index, size in enumerate(sizes):
        start = 0
        while start < size:
            stop = min(size, start + free_bytes)
            chunk.append(Piece(index, start, stop))
            free_bytes -= stop - start
            start = stop
            if free_bytes == 0:
                yield chunk
                chunk, free_bytes = [], chunk_bytes
    if chunk:
        yield chunk


class _Hashes:
    """Hashes every entry, in parallel with the thread that moves the bytes.

    All pieces of an entry go to one thread, in order; `done(index)` runs there after the last. Use as a
    context; leaving it ends the threads.
    """

    def __init__(
        self, sizes: list[int], algorithm: Hash, done: Callable[[int], None] = lambda _index: None
    ) -> None:
        self._sizes = sizes
        self._done = done
        self._hashes = [hasher(algorithm) for _ in sizes]
        self._lanes = [queue.Queue[list[tuple[Piece, memoryview]]](_WAITING) for _ in range(_HASH_THREADS)]
        self._lane_bytes = [0] * _HASH_THREADS
        self._lane_of: dict[int, int] = {}
        self._failures: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._work, args=(lane,), name="gridagent-hash", daemon=True)
            for lane in self._lanes
        ]

    def __enter__(self) -> "_Hashes":
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._end()

    def feed(self, chunk: list[tuple[Piece, memoryview]]) -> None:
        """Queue these pieces for hashing. Their memory must not change until `results`."""
        batches: list[list[tuple[Piece, memoryview]]] = [[] for _ in self._lanes]
        for piece, view in chunk:
            lane = self._lane_of.get(piece.index, -1)
            if lane < 0:
                lane = self._lane_of[piece.index] = self._lane_bytes.index(min(self._lane_bytes))
                self._lane_bytes[lane] += self._sizes[piece.index]
            batches[lane].append((piece, view))
        for lane, batch in enumerate(batches):
            if batch:
                self._lanes[lane].put(batch)

    def results(self) -> list[str]:
        """Wait for all queued pieces, and return the hexadecimal hashes of all entries."""
        self._end()
        if self._failures:
            raise self._failures[0]
        return [digest.hexdigest() for digest in self._hashes]

    def _end(self) -> None:
        threads, self._threads = self._threads, []
        for lane in self._lanes[: len(threads)]:
            lane.put([])
        for thread in threads:
            thread.join()

    def _work(self, lane: "queue.Queue[list[tuple[Piece, memoryview]]]") -> None:
        while batch := lane.get():
            if self._failures:
                continue
            try:
                for piece, view in batch:
                    self._hashes[piece.index].update(view)
                    if piece.stop == self._sizes[piece.index]:
                        self._done(piece.index)
            except BaseException as error:
                self._failures.append(error)


# ------------------------------------------------------------------------------------------------ source


class Reader:
    """Gives views of the entries' bytes, holding at most one contiguous copy at a time."""

    def __init__(self, entries: list[Entry]) -> None:
        self._entries = entries
        self._index = -1
        self._memory = memoryview(b"")
        self._device: Tensor | None = None  #: the entry's bytes, if they are on a device

    def view(self, piece: Piece) -> memoryview:
        if piece.index != self._index:
            self._index, self._device = piece.index, None
            data = self._entries[piece.index].data
            if isinstance(data, bytes):
                self._memory = memoryview(data)
            elif data.device.type == "cpu":
                self._memory = memory_of(data.contiguous())
            else:
                self._device = flat_bytes(data.contiguous())
        if self._device is not None:
            return memory_of(self._device[piece.start : piece.stop].cpu())
        return self._memory[piece.start : piece.stop]


def send_state(
    channel: EncryptedSocket,
    entries: list[Entry],
    live_rng: Callable[[], list[Entry]],
    damage: Callable[[str, Any], Any] = lambda _where, value: value,
) -> TransferReport:
    """Stream `entries` and return a report with the digests of the live state.

    Args:
        live_rng: reads the random states again at the end. The target must match the digest of the live
            generators, not that of what was sent.
        damage: corrupts the transfer on purpose (demo, damage matrix). Called with "manifest", "chunk" or
            "trailer" and the value that is about to be sent.

    Raises:
        ChannelError: the channel failed.
    """
    started_s = time.perf_counter()
    entries = sorted(entries, key=lambda entry: entry.nbytes >= GATHER_BYTES)  # small ones side by side
    manifest = [ManifestEntry(e.name, e.category, e.dtype, e.shape, e.nbytes) for e in entries]
    theirs = _decode(channel.receive(), list[str], "list of hashes")
    algorithm: Hash = next((name for name in known_hashes() if name in theirs), "sha256")
    channel.send(msgspec.msgpack.encode((algorithm, damage("manifest", manifest))))
    sizes = [entry.nbytes for entry in manifest]
    reader = Reader(entries)
    transport_s = 0.0
    with _Hashes(sizes, algorithm) as running:
        for pieces in chunks(sizes):
            views = [reader.view(piece) for piece in pieces]
            running.feed(list(zip(pieces, views, strict=True)))
            begun_s = time.perf_counter()
            channel.send_pieces(damage("chunk", views))
            transport_s += time.perf_counter() - begun_s
        hashes = running.results()
    digests = category_digests(zip(entries, hashes, strict=True))
    digests["rng"] = state_digests(live_rng(), algorithm)["rng"]
    channel.send(msgspec.msgpack.encode(damage("trailer", Trailer(hashes, digests))), last=True)
    total_s = time.perf_counter() - started_s
    parts_s = {"capture": total_s - transport_s, "transport": transport_s, "send_total": total_s}
    parts_ms = {part: took_s * 1e3 for part, took_s in parts_s.items()}
    return TransferReport(digests, sum(sizes), parts_ms, channel.key_id)


# ------------------------------------------------------------------------------------------------ target


class Destination:
    """The destination of one entry: the live tensor itself if it fits, else a fresh tensor or bytes."""

    def __init__(self, wanted: ManifestEntry, live: Entry | None) -> None:
        self.wanted = wanted
        self.final: Tensor | None = None
        self.finite = True
        if wanted.dtype == "packed":
            self.memory: memoryview | None = memoryview(bytearray(wanted.nbytes))
            self.tensor: Tensor | None = None
            return
        dtype = getattr(torch, wanted.dtype, None)
        if not isinstance(dtype, torch.dtype):
            raise TransferError([f"{wanted.name} has the unknown dtype {wanted.dtype}"])
        fits = (
            live is not None
            and isinstance(live.data, Tensor)
            and live.dtype == wanted.dtype
            and live.shape == wanted.shape
            and wanted.category in ("parameters", "optimizer", "buffers")
        )
        target = live.data if fits and live is not None else None
        assert not isinstance(target, bytes)
        in_place = target is not None and target.is_contiguous()
        self.tensor = (
            target
            if in_place
            else torch.empty(wanted.shape, dtype=dtype, device=target.device if target is not None else "cpu")
        )
        if target is not None and not in_place:
            self.final = target
        assert self.tensor is not None
        on_cpu = self.tensor.device.type == "cpu"
        self.memory = memory_of(self.tensor) if on_cpu else None

    def view(self, piece: Piece) -> memoryview:
        """Return the piece's receive buffer: its place in the entry, or host memory for a device tensor."""
        if self.memory is not None:
            return self.memory[piece.start : piece.stop]
        return memoryview(bytearray(piece.stop - piece.start))

    def finish_piece(self, piece: Piece, view: memoryview) -> memoryview:
        """Finish a piece received into `view`. Return the bytes to hash, read back from the destination."""
        if self.memory is not None:
            return view
        assert self.tensor is not None
        place = flat_bytes(self.tensor)[piece.start : piece.stop]
        place.copy_(torch.frombuffer(view, dtype=torch.uint8))
        return memory_of(place.cpu())

    def check_finite(self) -> None:
        """Set `finite` to whether the entry is free of NaN and infinity. A finite sum proves that it is.

        A buffer may hold infinities: an attention mask does.
        """
        tensor = self.tensor
        if tensor is None or _sum_is_finite(tensor):
            return
        bad = torch.isnan(tensor) if self.wanted.category == "buffers" else ~torch.isfinite(tensor)
        self.finite = not bool(bad.any())

    def entry(self) -> Entry:
        if self.tensor is None:
            assert self.memory is not None
            return Entry(self.wanted.name, self.wanted.category, bytes(self.memory))
        if self.final is not None:
            self.final.copy_(self.tensor)
            return Entry(self.wanted.name, self.wanted.category, self.final)
        return Entry(self.wanted.name, self.wanted.category, self.tensor)


def receive_state(
    channel: EncryptedSocket, state: RankState, before_rng: Callable[[], None] = lambda: None
) -> TransferReport:
    """Receive into `state`, verify everything and apply it. RNG states are set last.

    Args:
        before_rng: runs when all but the random states is in place. A loader is re-opened there, because
            that may draw random numbers.

    Raises:
        TransferError: verification failed; lists every defect found.
        ChannelError: the channel failed.
    """
    channel.send(msgspec.msgpack.encode(known_hashes()))
    live = {entry.name: entry for entry in state.inventory(loaders=False)}  # while waiting for the source
    sent, _ = channel.receive_frame()
    started_s = time.perf_counter()
    algorithm, manifest = _decode(sent, tuple[Hash, list[ManifestEntry]], "manifest")
    _check_manifest(manifest, live, set(state.loaders))
    destinations = [Destination(wanted, live.get(wanted.name)) for wanted in manifest]
    hashes = _receive_all(channel, destinations, algorithm)
    sent, last = channel.receive_frame()
    received_s = time.perf_counter()
    trailer = _decode(sent, Trailer, "trailer")
    if not last:
        raise TransferError(["the stream does not end where its manifest says"])
    found = _compare(destinations, hashes, trailer)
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
    except msgspec.MsgspecError as error:
        raise TransferError([f"the {what} is damaged: {error}"]) from None


def _check_manifest(manifest: list[ManifestEntry], live: dict[str, Entry], loaders: set[str]) -> None:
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


def _receive_all(channel: EncryptedSocket, destinations: list[Destination], algorithm: Hash) -> list[str]:
    """Receive every chunk into its destination. Return the hash of every entry as it was received."""
    sizes = [destination.wanted.nbytes for destination in destinations]

    def hashed(index: int) -> None:
        if sizes[index] >= GATHER_BYTES:
            destinations[index].check_finite()

    with _Hashes(sizes, algorithm, hashed) as running:
        for pieces in chunks(sizes):
            views = [destinations[piece.index].view(piece) for piece in pieces]
            size = channel.receive_pieces(views)
            if size != (wanted_bytes := sum(piece.stop - piece.start for piece in pieces)):
                first = destinations[pieces[0].index].wanted
                where = f"{first.name} ({first.category}) from byte {pieces[0].start}"
                raise TransferError(
                    [f"the stream is truncated: received {size} of {wanted_bytes} bytes of {where}"]
                )
            running.feed(
                [
                    (p, destinations[p.index].finish_piece(p, view))
                    for p, view in zip(pieces, views, strict=True)
                ]
            )
        hashes = running.results()
    _check_small(destinations)
    return hashes


def _sum_is_finite(tensor: Tensor) -> bool:
    return not tensor.is_floating_point() or bool(torch.isfinite(tensor.sum()))


def _check_small(destinations: list[Destination]) -> None:
    """Flag the small entries that are not finite. One sum per dtype and device suffices if all are."""
    alike: dict[tuple[torch.dtype, torch.device], list[Destination]] = {}
    for destination in destinations:
        if destination.tensor is not None and destination.wanted.nbytes < GATHER_BYTES:
            alike.setdefault((destination.tensor.dtype, destination.tensor.device), []).append(destination)
    for group in alike.values():
        tensors = [destination.tensor.reshape(-1) for destination in group if destination.tensor is not None]
        if not _sum_is_finite(torch.cat(tensors)):
            for destination in group:
                destination.check_finite()


def _compare(destinations: list[Destination], hashes: list[str], trailer: Trailer) -> list[str]:
    if len(trailer.hashes) != len(destinations):
        return [f"the trailer has {len(trailer.hashes)} hashes for {len(destinations)} parts"]
    found = []
    for destination, ours, theirs in zip(destinations, hashes, trailer.hashes, strict=True):
        name = f"{destination.wanted.name} ({destination.wanted.category})"
        if ours != theirs:
            found.append(f"{name} does not match the source's hash")
        elif destination.wanted.category in ("parameters", "optimizer", "buffers") and not destination.finite:
            found.append(f"{name} holds NaN or infinity")
    return found


def read_back(state: RankState, received: dict[str, Entry]) -> list[str]:
    """Read small entries back from the live objects, and return a defect for each that was not set."""
    found = []
    for entry in state.inventory(loaders=False):
        other = received.get(entry.name)
        if other is None:
            found.append(f"{entry.name} ({entry.category}) did not arrive")
        elif (
            entry.nbytes <= _SMALL_BYTES
            and entry.category in ("rng", "other", "optimizer")
            and not _same(entry, other)
        ):
            found.append(f"{entry.name} ({entry.category}) reads back differently after it was set")
    return found


def _same(first: Entry, other: Entry) -> bool:
    if isinstance(first.data, bytes) or isinstance(other.data, bytes):
        return first.data == other.data if type(first.data) is type(other.data) else False
    return (
        first.data is other.data
        or first.data.data_ptr() == other.data.data_ptr()
        or torch.equal(first.data, other.data.to(first.data.device))
    )
