"""The transport "tcp": several encrypted connections, each with its own keys and a thread at both ends.

Entries are cut into segments, and each stream carries a run of them. Its thread hashes, encrypts and sends a
chunk while that is in the cache; all three release the GIL, so the rate scales with cores.
"""

import itertools
import os
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing

from gridagent import wire
from gridagent.common.network.paths import own_addresses
from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.state.hashes import hasher
from gridagent.train.transport import frames
from gridagent.train.transport.encrypted import EncryptedSocket, KeyPair, Listener, connect
from gridagent.train.transport.fault_injection import NO_DAMAGE, Damage
from gridagent.train.transport.interface import Arrived
from gridagent.train.transport.pieces import CHUNK_BYTES, Destination, Piece, combined, packed, segments

STREAMS_MAX = 8
#: Hashed on its own, so that one large tensor spreads over all streams.
SEGMENT_BYTES = 16 << 20
#: A transfer of this size repays connecting more streams within a pause.
_WIDEN_BYTES = 64 << 20
_ACCEPT_S = 10.0


def usable_streams() -> int:
    """Return one stream for each core that this process may use."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(cores, STREAMS_MAX)


def spread(sizes: list[int], streams: int) -> list[list[list[Piece]]]:
    """Return the chunks of each stream that is needed. Both ends compute the same."""
    total_bytes, offset = sum(sizes), 0
    runs: list[list[Piece]] = [[] for _ in range(max(1, min(streams, total_bytes // CHUNK_BYTES)))]
    for segment in segments(sizes, SEGMENT_BYTES):
        runs[(offset + segment.nbytes // 2) * len(runs) // total_bytes].append(segment)
        offset += segment.nbytes
    return [list(packed(run, CHUNK_BYTES)) for run in runs if run]


class Streams:
    """A `Transport` whose first stream is `channel` itself."""

    def __init__(self, channel: EncryptedSocket) -> None:
        self.channel = channel
        self.fallback = ""  #: why it is used instead of the planned transport
        self._streams = [channel]
        self._widened = False
        self._moved_bytes = Counter[int]()  #: by stream, as each has its own thread

    @property
    def moved_bytes(self) -> int:
        return self._moved_bytes.copy().total()

    def widen(self, *, sends: bool) -> None:
        """Connect as many streams as both ends can use; keys are agreed on over the channel. Idempotent."""
        if self._widened:
            return
        self._widened, channel = True, self.channel
        if sends:
            pairs = [KeyPair() for _ in range(usable_streams() - 1)]
            channel.send_value([pair.public for pair in pairs])
            host, port, keys = channel.receive_value(tuple[str, int, list[bytes]])
            further = channel.receive_value(list[str]) if channel.multipath else []
            for pair, key in zip(pairs, keys, strict=False):
                last = self.describe()  # so that only one stream waits for a path that is lost
                mptcp, lost = last.multipath == "mptcp", last.lost_paths
                self._streams.append(
                    connect(
                        host, port, pair, key, channel.key_id, "stream", further, try_mptcp=mptcp, lost=lost
                    )
                )
            channel.send_value(None)
        else:
            keys = channel.receive_value(list[bytes])[: usable_streams() - 1]
            host, *further = own_addresses()
            with closing(Listener(host, channel.key_id, further)) as listener:
                channel.send_value(
                    (listener.host, listener.port, [listener.meet(key, "stream") for key in keys])
                )
                if channel.multipath:  # else the source expects no addresses
                    channel.send_value(further)
                channel.receive_value(None)  # wait here, where the source's death shows at once
                accepted = dict(listener.accept(_ACCEPT_S) for _ in keys)
            self._streams += [accepted[key] for key in keys]
        for stream in self._streams:
            stream.use_lane(channel.lane)
        frames.reserve_buffers(len(self._streams))

    def send(
        self, entries: Sequence[StateEntry], algorithm: wire.Hash | None = None, damage: Damage = NO_DAMAGE
    ) -> list[str]:
        sizes = [entry.nbytes for entry in entries]
        hashes, shares = _Hashes(sizes, algorithm), self._shares(sizes, sends=True)
        firsts = [0, *itertools.accumulate(map(len, shares))]

        def send_share(at: int) -> None:
            for number, (pieces, views) in enumerate(frames.read(entries, shares[at]), firsts[at]):
                hashes.update(pieces, views)
                self._streams[at].send_pieces(damage.chunk(views, number))
                self._moved_bytes[at] += sum(piece.nbytes for piece in pieces)

        self._run(send_share, len(shares))
        return hashes.results()

    def receive(
        self,
        destinations: Sequence[Destination],
        algorithm: wire.Hash | None = None,
        arrived: Arrived | None = None,
    ) -> list[str]:
        sizes = [destination.wanted.nbytes for destination in destinations]
        hashes, shares = _Hashes(sizes, algorithm), self._shares(sizes, sends=False)

        def receive_share(at: int) -> None:
            stream = self._streams[at]
            for pieces, views in frames.receive(stream, destinations, shares[at], read_back=bool(algorithm)):
                hashes.update(pieces, views)
                for piece in pieces:
                    self._moved_bytes[at] += piece.nbytes
                    start = piece.start - piece.start % SEGMENT_BYTES
                    if arrived and piece.stop in (sizes[piece.index], start + SEGMENT_BYTES):
                        arrived(destinations[piece.index], Piece(piece.index, start, piece.stop))

        self._run(receive_share, len(shares))
        return hashes.results()

    def describe(self) -> wire.Transferred:
        lost = {path for stream in self._streams for path in stream.lost_paths()}
        carriers = [stream.multipath for stream in self._streams if stream.multipath]
        return wire.Transferred(
            transport="tcp",
            streams=len(self._streams),
            fallback=self.fallback,
            multipath=carriers[-1].mechanism if carriers else "",
            paths=sorted({path for carrier in carriers for path in carrier.paths}),
            lost_paths=sorted(lost),
        )

    def close(self) -> None:
        for stream in self._streams:
            stream.close()

    def _shares(self, sizes: list[int], *, sends: bool) -> list[list[list[Piece]]]:
        if sum(sizes) >= _WIDEN_BYTES:
            self.widen(sends=sends)
        return spread(sizes, len(self._streams))

    def _run(self, carry: Callable[[int], None], count: int) -> None:
        """Run `carry` for the first `count` streams at once. The first failure ends all, and is raised."""
        failures: list[BaseException] = []
        ready = device.record_event()

        def run(at: int) -> None:
            try:
                self._streams[at].settimeout(self.channel.timeout_s)
                with device.after(ready, f"stream {at}"):
                    carry(at)
            except BaseException as error:
                failures.append(error)
                self.close()

        threads = [
            threading.Thread(target=run, args=(at,), name="gridagent-stream", daemon=True)
            for at in range(1, count)
        ]
        for thread in threads:
            thread.start()
        if count:
            run(0)
        for thread in threads:
            thread.join()
        if failures:
            raise failures[0]


class _Hashes:
    """The running hash of every segment; nothing without an algorithm. A segment is fed by one thread."""

    def __init__(self, sizes: list[int], algorithm: wire.Hash | None) -> None:
        self._running = [
            [hasher(algorithm) for _ in range(0, size or 1, SEGMENT_BYTES)] for size in sizes if algorithm
        ]

    def update(self, pieces: list[Piece], views: list[memoryview]) -> None:
        if self._running:
            for piece, view in zip(pieces, views, strict=True):
                self._running[piece.index][piece.start // SEGMENT_BYTES].update(view)

    def results(self) -> list[str]:
        return [combined([segment.hexdigest() for segment in entry]) for entry in self._running]
