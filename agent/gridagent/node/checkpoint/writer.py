"""Write one rank's checkpoints from its shared memory to its first tier, then copy them to the others.

Every chunk is read back before the manifest is written, so retention never counts one that is unreadable.
Only when the node is about to go does a bucket get the manifest first.
"""

import contextlib
import math
import mmap
import os
import secrets
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait

from msgspec.structs import replace

from gridagent.common.lanes.pacing import BackgroundFlow
from gridagent.common.lanes.rate import budget_s
from gridagent.node.checkpoint import keys, manifest
from gridagent.node.checkpoint.frozen import FrozenChunks
from gridagent.node.checkpoint.read_back import check_stored, is_stored
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.stores import Store
from gridagent.node.checkpoint.tiers import TierStores, chunk_defect, chunk_path, split_for_tier
from gridagent.wire import PARTS, Chunk, Holder, Item, Manifest, Shard

#: Chunks in memory at a time, per tier. More would be encrypted in a burst that slows a short step.
THREADS = 4
#: More for a large state, whose steps are long: the disk idles while all threads wait in fsync.
LARGE_THREADS, LARGE_BYTES = 8, 1 << 30
#: A data key's lifetime. A new key rewrites all chunks, so none stays unchecked in a tier forever.
KEY_LIFETIME_S = 86_400.0
#: How long a rank waits for a tier that is still copying the previous checkpoint.
COPY_WAIT_S = 5.0
#: Manifests on this node's disk that are being copied, and so must not be removed.
COPYING: list[str] = []
#: In a shared folder, where any node removes, such a manifest has an empty draft beside it with this infix.
COPY_MARK = ".copying_"
_GUEST_CHUNK_BYTES_MAX = 16 << 20


class GuestMemory:
    """A guest's staging file, read and not mapped: truncating a mapped file would kill the server."""

    def __init__(self, file: int) -> None:
        self._file = os.dup(file)
        weakref.finalize(self, os.close, self._file)

    def __len__(self) -> int:
        return os.fstat(self._file).st_size

    def __getitem__(self, span: slice) -> bytes:
        size = span.stop - span.start
        if size > _GUEST_CHUNK_BYTES_MAX or len(content := os.pread(self._file, size, span.start)) != size:
            raise OSError("a chunk is too large, or lies beyond the rank's staging memory")
        return content


class _Scratch(threading.local):
    """A buffer for each thread: touching fresh memory takes longer than encrypting into it."""

    _buffer = memoryview(b"")

    def encrypt(self, key: bytes, plain: keys.Bytes, path: str) -> memoryview:
        """Return the ciphertext, which this thread's next call overwrites."""
        if len(self._buffer) < (size_bytes := len(plain) + keys.OVERHEAD_BYTES):
            self._buffer = memoryview(mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE))
        return keys.encrypt(key, plain, path, self._buffer)


class Writer:
    """Per checkpoint: `begin`, `put` as chunks are hashed, `commit`. Raises `CheckpointError`, `OSError`."""

    def __init__(self, places: TierStores) -> None:
        self._places = places
        self._disk = places.first
        self._pool = ThreadPoolExecutor(LARGE_THREADS)
        self._shard: Shard | None = None
        self._key, self._key_until_s = b"", 0.0
        self._born: dict[str, int] = {}  #: digest -> `born`, for the last committed checkpoint
        self._chunks: list[Chunk] = []
        self._puts: dict[str, tuple[Chunk, Future[bool]]] = {}
        self._copies: dict[str, threading.Thread] = {}
        self._flows: dict[str, BackgroundFlow] = {}  #: of the copies
        self._began_s, self._gap_s = -math.inf, math.inf
        self._copy_errors: dict[str, str] = {}  #: by tier
        self._late: dict[str, tuple[Manifest, bytes]] = {}  #: by tier: the last one, if it was left out
        self._is_last = threading.Event()  #: the node may go at any moment
        self._scratch = _Scratch()
        self._frozen = FrozenChunks(self._disk, KEY_LIFETIME_S)
        self.models = b""  #: see `Manifest.models`

    def begin(self, shard: Shard, memory: memoryview | GuestMemory) -> None:
        """Start a checkpoint. `memory` must not change until `commit` has returned."""
        self.abandon()
        self._is_last.clear()
        self._gap_s, self._began_s = time.monotonic() - self._began_s, time.monotonic()
        for tier, flow in self._flows.items():
            if getattr(shard.order.schedule, f"{tier}_each", 1) <= 1:
                flow.promote("overdue")
        shard, last = replace(shard, node=self._places.node), self._shard
        if last and last.order == shard.order and time.monotonic() < self._key_until_s:
            shard = replace(shard, key_id=last.key_id, number=last.number + 1)
        else:
            self._key = secrets.token_bytes(keys.KEY_BYTES)
            self._key_until_s = time.monotonic() + KEY_LIFETIME_S
            shard, self._born, self._copy_errors = replace(shard, key_id=secrets.token_hex(8)), {}, {}
        wrapped = keys.wrap(shard.order.escrow, self._key, keys.key_purpose(shard))
        self._shard, self._memory = replace(shard, wrapped_key=wrapped), memory
        self._frozen.begin(self._shard)
        self.models = b""
        self._slots = threading.Semaphore(LARGE_THREADS if len(memory) > LARGE_BYTES else THREADS)

    def put(self, chunks: Iterable[Chunk]) -> None:
        """Queue chunks, blocking while all slots are busy, so that a rank hashes at the disk's pace."""
        shard = self._shard
        assert shard is not None
        for hashed in chunks:
            chunk = replace(hashed, born=self._born.get(hashed.digest, shard.number), key="")
            self._queue(chunk, self._put)

    def put_frozen(self, hashed: Chunk, content: bytes) -> None:
        """Queue a chunk of frozen weights. It is not written if any process of the job has done that."""
        assert self._shard is not None
        key = keys.frozen_key(self._shard.order.series, content)

        def put(path: str, chunk: Chunk) -> bool:
            return self._frozen.put(path, chunk, key, lambda: self._scratch.encrypt(key, content, path))

        self._queue(self._with_key(hashed, key), put)

    def reuse(self, chunks: Sequence[Chunk]) -> bool:
        """Add frozen chunks that were put before. Return False, and add none, if they must be put again."""
        found = [key for chunk in chunks if (key := self._frozen.key_if_stored(chunk))]
        if len(found) < len(chunks):
            return False
        self._chunks += map(self._with_key, chunks, found)
        return True

    def _with_key(self, chunk: Chunk, key: bytes) -> Chunk:
        return replace(chunk, born=0, key=keys.encrypt(self._key, key, chunk.digest).hex())

    def _queue(self, chunk: Chunk, write: Callable[[str, Chunk], bool]) -> None:
        shard, slots = self._shard, self._slots
        assert shard is not None
        self._chunks.append(chunk)
        path = chunk_path(shard, chunk, "disk", shard.node)
        if path not in self._puts:
            slots.acquire()
            self._puts[path] = (chunk, put := self._pool.submit(write, path, chunk))
            put.add_done_callback(lambda _: slots.release())

    def commit(self, items: list[Item], launch: bytes, tiers: Sequence[str]) -> list[str]:
        """Finish writing to disk and start the copies. Return the errors of the tiers' previous copies."""
        assert self._shard is not None
        try:
            new = _by_part(chunk for chunk, put in self._puts.values() if put.result())
            shard = replace(self._shard, bytes=_by_part(self._chunks), written_bytes=new)
            shard = replace(shard, frozen_bytes=sum(chunk.bytes for chunk in self._chunks if chunk.key))
            content = Manifest(shard, items, self._chunks, keys.encrypt(self._key, launch, shard.path).hex())
            if self.models:
                models = keys.encrypt(self._key, self.models, f"{shard.path} models")
                content = replace(content, models=models.hex())
            signed = manifest.sign(content, self._places.trust)
            self._disk.put(shard.path, signed)
        except OSError:
            self.abandon()
            self._frozen.remove_new()
            raise
        finally:
            self._memory = memoryview(b"")  # a rank that is short of memory must be able to free it
        self._born = {chunk.digest: chunk.born for chunk in content.chunks if not chunk.key}
        self._puts, self._chunks = {}, []
        late = [tier for tier in tiers if not self._start_copy(tier, content, signed)]
        self._late = dict.fromkeys(late, (content, signed))
        return [
            *(
                f"step {shard.step} was not copied to {tier}: the previous copy is still running"
                for tier in late
            ),
            *filter(None, list(self._copy_errors.values())),
        ]

    def settle(self, tiers: Sequence[str]) -> list[str]:
        """Copy the last checkpoint to these tiers at full speed, since its node may go. Return the errors."""
        self._hurry()
        for tier, (content, signed) in self._late.items():
            self._start_copy(tier, content, signed)
        self._late = {}
        self._hurry()
        return [error for tier in tiers if (error := self._copy_errors.get(tier))]

    def _hurry(self) -> None:
        self._is_last.set()
        for flow in self._flows.values():
            flow.promote("last checkpoint")
        for copy in self._copies.values():
            copy.join()

    def abandon(self) -> None:
        """Delete the uncommitted chunks, which frees space on a disk that has filled up."""
        wait([put for _, put in self._puts.values() if not put.cancel()])
        own = {path: chunk for path, (chunk, _) in self._puts.items() if not chunk.key}
        with contextlib.suppress(OSError):
            self._disk.remove([path for path, chunk in own.items() if chunk.digest not in self._born])
        self._puts, self._chunks = {}, []

    def close(self) -> None:
        """Abandon any open checkpoint and wait for the copies to other tiers."""
        for flow in self._flows.values():
            flow.promote("last checkpoint")
        self.abandon()
        self._pool.shutdown()
        self._memory = memoryview(b"")
        for copy in self._copies.values():
            copy.join()

    def _put(self, path: str, chunk: Chunk) -> bool:
        """Write a chunk; return False if it is already on disk.

        An existing chunk is read back: one bad bit in it would corrupt all checkpoints.
        """
        assert self._shard is not None
        algorithm = self._shard.order.hash
        if chunk.digest in self._born and is_stored(self._disk, path, self._key, chunk, algorithm):
            return False
        plain = self._memory[chunk.at : chunk.at + chunk.bytes]
        self._disk.put(path, self._scratch.encrypt(self._key, plain, path))
        check_stored(self._disk, path, self._key, chunk, algorithm)
        return True

    def _start_copy(self, tier: str, shard_manifest: Manifest, signed: bytes) -> bool:
        if before := self._copies.get(tier):
            self._flows[tier].promote("overdue")
            before.join(COPY_WAIT_S)
            if before.is_alive():
                return False
        shard = shard_manifest.shard
        self._flows[tier] = BackgroundFlow(
            self._places.pacer, budget_s(shard.order.schedule, tier, shard.step_s, self._gap_s)
        )
        COPYING.append(shard.path)
        self._copies[tier] = threading.Thread(
            target=self._copy, args=(tier, shard_manifest, signed, self._key)
        )
        self._copies[tier].start()
        return True

    def _copy(self, tier: str, shard_manifest: Manifest, signed: bytes, key: bytes) -> None:
        try:
            with self._marked(shard_manifest.shard, tier):
                copy = _TierCopy(self._places, tier, shard_manifest, key, self._flows[tier], self._is_last)
                reason = copy.run(signed)
        except CheckpointError as error:
            reason, self._key_until_s = f"a chunk in {self._disk} is damaged: {error}", 0.0
            self._frozen.forget()
        except Exception as error:  # a library's too: nothing else would report it
            reason = str(error)
        finally:
            self._flows[tier].close()
            COPYING.remove(shard_manifest.shard.path)
        self._copy_errors[tier] = (
            reason and f"step {shard_manifest.shard.step} is incomplete in {tier}: {reason}"
        )

    @contextlib.contextmanager
    def _marked(self, shard: Shard, tier: str) -> Iterator[None]:
        """Show other nodes that the shard is being copied."""
        marks = [f"{shard.path}{COPY_MARK}{tier}.part"] if self._places.shared else []
        for mark in marks:
            self._disk.put(mark, b"")
        try:
            yield
        finally:
            self._disk.remove(marks)


class _TierCopy:
    """Copies one shard to the holders of one tier. A holder that fails is skipped; the others go on."""

    def __init__(
        self,
        places: TierStores,
        tier: str,
        shard_manifest: Manifest,
        key: bytes,
        flow: BackgroundFlow,
        is_last: threading.Event,
    ) -> None:
        self._is_last = is_last
        self._unread: list[tuple[str, str, bytes, Chunk]] = []  #: arguments of `_read_back`
        self._flow = flow
        self._places = places
        self._disk, self._tier, self._manifest, self._key = places.first, tier, shard_manifest, key
        order = shard_manifest.shard.order
        holders = {"memory": order.buddy, "erasure": order.stripe, "object": [Holder(places.node, "")]}[tier]
        self._stores: dict[str, Store] = {
            holder.node: places.holder_store(tier, holder, flow) for holder in holders
        }
        self._missing: dict[str, set[str]] = {}
        self._failed: dict[str, str] = {}
        self._scratch = _Scratch()

    def run(self, signed: bytes) -> str:
        shard, chunks = self._manifest.shard, {chunk.name: chunk for chunk in self._manifest.chunks}
        for node, store in self._stores.items():
            try:
                listing = store.listed(shard.folder)
                if shard.frozen_bytes:
                    listing |= store.listed(shard.frozen_folder)
                self._missing[node] = {
                    n for n, c in chunks.items() if chunk_defect(shard, c, self._tier, node, listing)
                }
            except OSError as error:
                self._failed[node] = f"{store}: {error}"
        self._flow.total_bytes = sum(
            chunks[name].bytes
            for node, names in self._missing.items()
            if node != shard.node or self._tier == "object"
            for name in names
        ) // (shard.order.schedule.data if self._tier == "erasure" else 1)
        with ThreadPoolExecutor(THREADS) as pool:
            list(pool.map(self._chunk, chunks.values()))
            for node in self._stores.keys() - self._failed.keys():
                self._put(node, shard.path, signed)
            list(pool.map(lambda unread: self._read_back(*unread), self._unread))
        return "; ".join(self._failed.values()) if self._stores else "the job has too few nodes"

    def _chunk(self, chunk: Chunk) -> None:
        shard = self._manifest.shard
        lacking = {n for n, names in self._missing.items() if chunk.name in names and n not in self._failed}
        if not lacking:
            return
        source = chunk_path(shard, chunk, "disk", shard.node)
        key = keys.chunk_key(self._key, chunk)
        plain = keys.decrypt(key, self._disk.get(source), source)
        for node, piece in zip(
            self._stores, split_for_tier(plain, self._tier, shard.order.schedule), strict=True
        ):
            if node in lacking:
                path = chunk_path(shard, chunk, self._tier, node)
                self._put(node, path, self._scratch.encrypt(key, piece, path))
                if self._tier != "object" or node in self._failed:
                    continue
                if self._is_last.is_set():
                    self._unread.append((node, path, key, chunk))
                else:  # it may be the only lasting copy
                    self._read_back(node, path, key, chunk)

    def _read_back(self, node: str, path: str, key: bytes, chunk: Chunk) -> None:
        try:
            check_stored(self._stores[node], path, key, chunk, self._manifest.shard.order.hash)
        except OSError as error:
            if isinstance(error, ConnectionError) and self._is_last.is_set():
                return  # that proves no damage, and no later copy will come
            self._failed[node] = f"{self._stores[node]}: {error}"
            with contextlib.suppress(OSError):  # by its size, the next copy would take it for sound
                self._places.direct_store(self._tier).remove([self._manifest.shard.path, path])

    def _put(self, node: str, path: str, content: keys.Bytes) -> None:
        if self._tier == "object":  # its library keeps the sockets to itself
            self._flow.wait(len(content))
        try:
            self._stores[node].put(path, content)
        except OSError as error:
            self._failed[node] = f"{self._stores[node]}: {error}"


def _by_part(chunks: Iterable[Chunk]) -> dict[str, int]:
    sums = Counter(dict.fromkeys(PARTS, 0))
    for chunk in chunks:
        sums[chunk.part] += chunk.bytes
    return dict(sums)
