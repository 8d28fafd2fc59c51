"""The checkpoint server's socket, and the calls that the agent, ranks and sandboxes make on it.

A guest may write the checkpoints that were ordered for it, and read one while the agent admits it.
"""

import contextlib
import mmap
import os
import socket
import threading
import time
from collections.abc import Callable
from typing import Any, get_type_hints

import msgspec

from gridagent.common.home import Home
from gridagent.common.log_level import trace_log
from gridagent.node.checkpoint import keys, manifest, rpc
from gridagent.node.checkpoint.gc import Inventory
from gridagent.node.checkpoint.orders import Orders
from gridagent.node.checkpoint.reader import Reader
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.tiers import StoresInLane, TierStores, coder
from gridagent.node.checkpoint.writer import GuestMemory, Writer
from gridagent.node.users.claims import flaw_in
from gridagent.node.users.rights import is_guest, peer_of
from gridagent.runner.spec import Launches
from gridagent.wire import NEEDS_ALL_SHARDS, Chunk, Holdings, Item, Manifest, Owner, Release, Schedule, Shard
from gridagent.wire.checkpoint import CHECKPOINT_FORMAT
from gridagent.wire.lanes import Lane, Pacing, PathChange

_VERBS: dict[str, tuple[Callable[..., Any], Any]] = {}
_GUEST_VERBS = frozenset(
    {"format", "begin", "put", "put_frozen", "reuse", "describe", "commit", "settle"}
    | {"manifests", "released", "chunk", "launch"}
)
GUEST_CONNECTIONS_MAX, GUEST_MESSAGE_BYTES_MAX = 64, 32 << 20
_RETRY_S = 0.1


def _verb(method: Callable[..., Any]) -> Callable[..., Any]:
    """Register a method as a verb. Its arguments arrive as a list and are decoded by its type hints."""
    kinds = [kind for name, kind in get_type_hints(method).items() if name != "return"]
    _VERBS[method.__name__] = (method, tuple.__class_getitem__(tuple(kinds)))
    return method


def _shard_flaw(shard: Shard, guest: Owner) -> str:
    """Return what must not get into a manifest, which is listed together with those of other users."""
    try:
        float(shard.loss or 0)
    except ValueError:
        return "its loss is not a number"
    return "its rank is not in the job" if shard.rank >= shard.world_size else flaw_in(shard, guest.uid)


class CheckpointServer:
    """The state that all connections share."""

    def __init__(self, home: Home) -> None:
        self.places, self.launches = TierStores(home, home.config()), Launches(home.launch)
        self.offers = keys.Offers(self.places.node)
        self.readers: dict[str, Reader] = {}  #: by offer
        self.admitted: dict[str, list[int]] = {}  #: by offer: the uids that may read
        self.orders = Orders(home)
        self._slots: dict[int, threading.Semaphore] = {}  #: by uid

    def serve(self, listener: socket.socket) -> None:
        """Accept connections forever, with one thread each."""
        while True:
            try:
                threading.Thread(target=self._serve_one, args=(listener.accept()[0],), daemon=True).start()
            except (OSError, RuntimeError):  # out of descriptors or threads
                time.sleep(_RETRY_S)

    def _serve_one(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            _, owner = peer_of(connection)
            slots = self._slots.setdefault(owner.uid, threading.Semaphore(GUEST_CONNECTIONS_MAX))
            if not is_guest(owner):
                _ClientConnection(self, connection, None).serve()
            elif slots.acquire(blocking=False):
                try:
                    _ClientConnection(self, connection, owner).serve()
                finally:
                    slots.release()


class _ClientConnection:
    """One connection. Its data key and the keys that it redeemed are dropped when it closes."""

    def __init__(self, server: CheckpointServer, connection: socket.socket, guest: Owner | None) -> None:
        self._server, self._places, self._connection = server, server.places, connection
        self._writer = Writer(server.places)
        self._guest = guest
        self._memory: memoryview | GuestMemory = memoryview(b"")
        self._schedule = Schedule()
        self._launch, self._redeemed = b"", ""
        self._lane: Lane = "urgent"  #: of what it redeems

    def serve(self) -> None:
        bytes_max = GUEST_MESSAGE_BYTES_MAX if self._guest else 1 << 32
        with self._connection, contextlib.suppress(OSError, EOFError):
            while True:
                rpc.send(self._connection, *self._dispatch(*rpc.receive(self._connection, bytes_max)))
        self._server.readers.pop(self._redeemed, None)
        self._server.admitted.pop(self._redeemed, None)
        self._memory = memoryview(b"")
        self._writer.close()

    def _dispatch(self, verb: str, args: msgspec.Raw, files: list[int]) -> tuple[str, Any]:
        try:
            if self._guest and verb not in _GUEST_VERBS:
                raise CheckpointError(f"{self._guest} may not call {verb[:40]!a}: only the agent does")
            for file in files:
                self._map(file)
            method, kinds = _VERBS[verb]
            return "", method(self, *msgspec.msgpack.decode(args, type=kinds))
        except (CheckpointError, OSError, msgspec.ValidationError) as error:
            trace_log.debug("the checkpoint server failed in %.40a", verb, exc_info=True)
            return str(error) or repr(error), None
        except Exception as error:
            trace_log.debug("the checkpoint server failed in %.40a", verb, exc_info=True)
            return f"the checkpoint server failed in {verb}: {error!r}; please report it", None
        finally:
            for file in files:
                os.close(file)

    def _map(self, file: int) -> None:
        if self._guest:
            self._memory = GuestMemory(file)
        else:
            self._memory = memoryview(mmap.mmap(file, 0, prot=mmap.PROT_READ))

    # ------------------------------------------------------------------------------ a rank writes

    @_verb
    def format(self) -> int:
        return CHECKPOINT_FORMAT

    @_verb
    def begin(self, shard: Shard) -> None:
        if not self._server.orders.allows(self._guest, shard.job, shard.order):
            raise CheckpointError(
                f"these checkpoints were not ordered for {self._guest}: run `gridctl checkpoint start` again"
            )
        if self._guest and (flaw := _shard_flaw(shard, self._guest)):
            raise CheckpointError(f"invalid checkpoint: {flaw}")
        self._launch = msgspec.json.encode(self._server.launches.get(shard.job, shard.rank))
        self._schedule = shard.order.schedule
        self._writer.begin(msgspec.structs.replace(shard, owner=self._guest), self._memory)
        self._memory = memoryview(b"")  # the writer has it until the commit

    @_verb
    def put(self, chunks: list[Chunk]) -> None:
        self._writer.put(chunks)

    @_verb
    def put_frozen(self, chunk: Chunk, content: bytes) -> None:
        self._writer.put_frozen(chunk, content)

    @_verb
    def reuse(self, chunks: list[Chunk]) -> bool:
        return self._writer.reuse(chunks)

    @_verb
    def describe(self, models: bytes) -> None:
        self._writer.models = models

    @_verb
    def commit(self, items: list[Item], tiers: list[str]) -> list[str]:
        if self._guest and not all(getattr(self._schedule, f"{tier}_each", 0) for tier in tiers):
            raise CheckpointError("a tier is not in the job's schedule")
        return self._writer.commit(items, self._launch, tiers)

    @_verb
    def settle(self, tiers: list[str]) -> list[str]:
        return self._writer.settle(tiers)

    # ------------------------------------------------------------------------- a rank, or a sandbox, reads

    @_verb
    def manifests(self, offer: str, tenant: str) -> list[Manifest]:
        if not self._reader(offer).has_all:
            raise CheckpointError(f"this rank runs an older gridagent: {NEEDS_ALL_SHARDS}")
        return list(self.released(offer, tenant))

    @_verb
    def released(self, offer: str, tenant: str) -> list[Manifest]:
        reader = self._reader(offer)
        if tenant != reader.terms.tenant:
            raise CheckpointError(
                f"foreign key: it belongs to tenant {reader.terms.tenant}, but this job belongs to {tenant}"
            )
        return reader.manifests

    @_verb
    def chunk(self, offer: str, rank: int, index: int) -> bytes:
        return self._reader(offer).chunk(rank, index)

    @_verb
    def launch(self, offer: str, rank: int) -> bytes:
        return self._reader(offer).launch(rank)

    def _reader(self, offer: str) -> Reader:
        if (reader := self._server.readers.get(offer)) is None:
            raise CheckpointError("stale key: the operation it was released for has ended; request a new one")
        if self._guest and self._guest.uid not in self._server.admitted.get(offer, []):
            raise CheckpointError(f"foreign key: it was not released to {self._guest}")
        return reader

    # ---------------------------------------------------------------------------------- the agent

    @_verb
    def offer(self) -> str:
        return self._server.offers.make()

    @_verb
    def pace(self, sign: str, cordoned: bool) -> tuple[Pacing, list[PathChange]]:
        self._places.pacer.set_node_state(sign, cordoned=cordoned)
        return self._places.pacer.status(), self._places.routes.take_changes()

    @_verb
    def lane(self, lane: Lane) -> None:
        self._lane = lane

    @_verb
    def redeem(self, release: Release) -> None:
        offer, admitted = release.terms.offer, self._server.admitted
        if offer in self._server.offers:  # so that `holds` is true while the manifests are read
            admitted[offer], self._redeemed = [], offer
        reader = Reader(StoresInLane(self._places, self._lane), release, self._server.offers.redeem(release))
        self._server.readers[offer] = reader

    @_verb
    def holds(self, offer: str) -> bool:
        return offer in self._server.offers or offer in self._server.admitted

    @_verb
    def owners(self) -> list[Owner | None]:
        return [content.shard.owner for content in self._reader(self._redeemed).manifests]

    @_verb
    def admit(self, uids: list[int]) -> None:
        self._server.admitted[self._redeemed] = uids

    @_verb
    def scrub(self) -> None:
        self._reader(self._redeemed).scrub()

    @_verb
    def flaws(self) -> list[str]:
        return list(self._reader(self._redeemed).flaws.values())

    @_verb
    def usable(self, series: str, schedule: Schedule) -> None:
        if self._places.shared:
            self._places.shared.prepare(f"{series}/{self._places.node}")
        if schedule.erasure_each:
            coder(schedule)
        if schedule.object_each:
            self._places.direct_store("object").listed(f"{series}/{self._places.node}")

    @_verb
    def holdings(self, job: str, tiers: list[str]) -> Holdings:
        found = Holdings()
        for tier in tiers:
            try:
                stock = Inventory(self._places, tier, job)
                if any(copy.flaw for copy in stock.copies()):  # a listing is not atomic: retry once
                    stock = Inventory(self._places, tier, job)
            except OSError as error:
                found.unread.append(f"{tier}: {error}")
            else:
                found.copies.extend(stock.copies())
                found.flaws.extend(stock.invalid_manifests.values())
        return found

    @_verb
    def items(self, tier: str, path: str) -> list[Item]:
        return manifest.read(
            self._places.direct_store(tier).get(path), path, self._places.trust
        ).manifest.items

    @_verb
    def file(self, tier: str, path: str) -> bytes:
        return self._places.direct_store(tier).get(path)

    @_verb
    def drop(self, job: str, checkpoints: dict[str, list[str]]) -> int:
        return sum(Inventory(self._places, tier, job).drop(names) for tier, names in checkpoints.items())

    @_verb
    def thin(self, series: str) -> None:
        Inventory(self._places, "memory", series).prune()
