"""The writer of a shard: it passes each staged chunk to the checkpoint server while it hashes the next."""

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future

from msgspec.structs import replace
from torch import Tensor

from gridagent.node.checkpoint.rpc import CheckpointError, RpcConnection, lower_priority
from gridagent.train.checkpoint.finite import FiniteCheck
from gridagent.train.checkpoint.shards import CHUNK_BYTES, SMALL_BYTES, digest_of, hashes_of
from gridagent.train.checkpoint.staging import Stager, part_of
from gridagent.train.state.hashes import hash_of
from gridagent.wire import Chunk, Item, Shard

#: The server's timeout for a checkpoint: this many seconds, plus one per this many bytes.
_TIMEOUT_S, _TIMEOUT_BYTES_PER_S = 120.0, 5e6


class OlderServerError(CheckpointError):
    """The node's checkpoint server does not know the present format."""


class CheckpointWriter:
    """Writes one shard.

    Args:
        connect: returns the connection to the server.
        tiers: the targets besides the disk.
        finite: refuses a state that has diverged.
        models: for `Manifest.models`.
    """

    def __init__(
        self,
        connect: Callable[[], RpcConnection],
        stager: Stager,
        shard: Shard,
        tiers: list[str],
        *,
        waits_for_copies: bool = False,
        finite: FiniteCheck | None = None,
        models: bytes = b"",
    ) -> None:
        self._finite = finite
        self._models = models
        self.frozen_s = 0.0  #: the time for frozen weights that later checkpoints will not take
        self._waits_for_copies = waits_for_copies
        self._connect, self._stager, self._shard, self._tiers = connect, stager, shard, tiers
        self.tier_errors: list[str] = []  #: errors of the other tiers, as the server reports them

    def start(self) -> Future[None]:
        """Start the save. Returns once training may continue up to the next optimizer step."""
        staged = self._stager.stage({})
        written: Future[None] = Future()

        def write() -> None:
            try:
                staged.result()
                lower_priority()
                self._send()
                self._commit()
            except BaseException as error:  # somebody waits for the future
                written.set_exception(error)
            else:
                written.set_result(None)

        threading.Thread(target=write, name="gridagent-checkpoint").start()
        return written

    def write_now(self) -> None:
        """Save in this thread, since Python may start no other while it ends. Raises `CheckpointError`."""
        self._stager.stage_now()
        self.write_staged()

    def write_staged(self) -> None:
        """Likewise, once the stager has copied everything."""
        self._send()
        self._commit()

    def _send(self) -> None:
        stager = self._stager
        for item in stager.staged_items if self._finite else ():
            self._check(item, stager.buffer.tensor(item))
        items, self._connection = stager.items, self._connect()
        if stager.frozen.size_bytes or self._shard.is_final or self._models:
            self._check_format()
        shared = [item for _, item in sorted(items.items()) if item.checksum]
        replicas = digest_of(f"{i.name} {i.offset}" for i in shared), digest_of(i.checksum for i in shared)
        shard = replace(self._shard, replicas=replicas, needs=stager.needs, is_screened=bool(self._finite))
        self._connection.call("begin", [shard], type(None), files=[self._stager.buffer.file])
        for chunk in self._chunks(stager.staged_items):
            self._connection.call("put", [[chunk]], type(None))
        began_s = time.perf_counter()
        stager.frozen.send(self._connection, items, shard.order.hash, self._check)
        if stager.frozen.has_sent:
            self.frozen_s = time.perf_counter() - began_s
        if self._models:
            self._connection.call("describe", [self._models], type(None))

    def _check(self, item: Item, tensor: Tensor) -> None:
        if self._finite:
            self._finite.check(item, tensor)

    def _check_format(self) -> None:
        try:
            self._connection.call("format", [], int)
        except CheckpointError:
            if self._connection.broken:
                raise
            raise OlderServerError("this node's agent is older than the rank's gridagent") from None

    def _commit(self) -> None:
        items, timeout_s = (
            list(self._stager.items.values()),
            _TIMEOUT_S + self._stager.size_bytes / _TIMEOUT_BYTES_PER_S,
        )
        self.tier_errors = self._connection.call("commit", [items, self._tiers], list[str], timeout_s)
        if self._waits_for_copies:
            try:
                self.tier_errors = self._connection.call("settle", [self._tiers], list[str], timeout_s)
            except CheckpointError as error:
                self.tier_errors.append(f"its copies may be incomplete: {error}")

    def _chunks(self, items: list[Item]) -> Iterator[Chunk]:
        """Yield the chunks. A large item gets its own, so that it is not written again if unchanged."""
        view, algorithm = self._stager.buffer.view, self._shard.order.hash

        def chunk_key(item: Item) -> tuple[str, int | str]:
            return part_of(item), item.at // CHUNK_BYTES if item.bytes < SMALL_BYTES else item.name

        for (part, _), group in itertools.groupby(items, chunk_key):
            members = list(group)
            at, end = members[0].at, members[-1].at + members[-1].bytes
            if members[0].bytes < SMALL_BYTES:
                for item in members:
                    self._set_digest(item, list(hashes_of(view[item.at : item.at + item.bytes], algorithm)))
                if end > at:
                    yield Chunk(part, at, end - at, hash_of(view[at:end], algorithm))
            else:
                hashes = []
                for start, digest in zip(
                    range(at, end, CHUNK_BYTES), hashes_of(view[at:end], algorithm), strict=True
                ):
                    hashes.append(digest)
                    yield Chunk(part, start, min(CHUNK_BYTES, end - start), digest)
                self._set_digest(members[0], hashes)

    def _set_digest(self, item: Item, hashes: list[str]) -> None:
        self._stager.items[item.name] = replace(item, digest=digest_of(hashes))
