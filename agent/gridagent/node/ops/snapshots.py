"""Move snapshots from a rank to its buddy, the disk and the remote store, and back to a rank."""

import asyncio
import contextlib
import hashlib
import os
import threading
import time
from collections.abc import AsyncIterable, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from io import FileIO
from pathlib import Path
from typing import Any, BinaryIO
from urllib.parse import urlencode

import msgspec

from gridagent.common import identity
from gridagent.common.host.fsync import atomic_write
from gridagent.common.host.memory import SMALL_BYTES, MemoryClaim, pressure
from gridagent.common.lanes.client import PeerClient, Request, StandingClient
from gridagent.common.lanes.pacing import Flow
from gridagent.common.lanes.routes import Routes
from gridagent.common.lanes.uploads import Assembly, upload
from gridagent.errors import OpFailed, Refused
from gridagent.node.checkpoint import snapshot_signature
from gridagent.node.checkpoint.orders import Orders
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.ops import arguments
from gridagent.node.ops.slot_sender import SlotSenders
from gridagent.node.ops.slot_store import JobUser
from gridagent.node.ops.snapshot_store import MEMORY_KEPT, SnapshotStore
from gridagent.node.sessions.server import Sessions
from gridagent.node.sessions.state import Session
from gridagent.node.telemetry.spool import Spool
from gridagent.wire import Ask, Cadence, Holder, OpRequest, RankStatus, Replication, Series, Snapshot, plain
from gridagent.wire.lanes import Part, Receipt
from gridagent.wire.protection import SLOT, SlotPart

_PIECE_BYTES = 1 << 20
#: Timeout for sending to a buddy: a base plus a second per `_SEND_BYTES_PER_S`; less than the rank waits.
_SEND_TIMEOUT_S, _SEND_BYTES_PER_S = 8.0, 50e6
#: A receiver that takes no data for this long has failed.
_STALL_S = 30.0
#: A remote store that takes longer to list is skipped.
_LIST_S = 5.0


class _SeriesArgs(msgspec.Struct):
    series: Series


class _Token(msgspec.Struct):
    token: int


class _List(_SeriesArgs):
    remote_ranks: set[int] | None = None  #: whose snapshots in the remote store are wanted; None: all
    slots: bool = False  #: list the slots too


class _Expect(_SeriesArgs):
    senders: list[str]
    tiers: list[str] = []  #: these must be usable
    keeps_one: bool | None = None  #: a sender's snapshot replaces its last; None: as before
    slots_buddy: str | None = None  #: the node that may get this one's slots; "": none; None: as before


class _Fetch(msgspec.Struct):
    snapshot: Snapshot
    node: str
    url: str


#: Operation kind -> the type of its args.
KINDS: dict[str, type[msgspec.Struct]] = {
    "snapshot.list": _List,
    "snapshot.expect": _Expect,
    "snapshot.fetch": _Fetch,
    "snapshot.free": _SeriesArgs,
}


class Snapshots:
    """The `Effect` of all `KINDS`. Also handles snapshot requests from ranks and other nodes."""

    def __init__(
        self,
        snapshot_store: SnapshotStore,
        orders: Orders,
        node: str,
        spool: Spool,
        addresses: list[str],
        trust: Path,
    ) -> None:
        self.snapshot_store, self._orders = snapshot_store, orders
        self._node, self._spool, self._trust = node, spool, trust
        self.routes = Routes("snapshots", addresses)
        self.slot_senders = SlotSenders(snapshot_store.slots, self._connect_to_buddy)
        self._assemblies: dict[tuple[str, str, int, bool], Assembly] = {}  #: by sender, series, rank, wanted
        self._storing: dict[tuple[str, int, str], asyncio.Task[None]] = {}  #: by series, rank and tier
        self._store_errors: dict[tuple[str, int, str], str] = {}  #: why the last store failed
        self._given_back_bytes = 0  #: no snapshot is kept until there is room for so much again
        self._short_pid: int | None = None  #: a rank of the job that has needed the memory

    @property
    def series(self) -> set[str]:
        """Those of which this node may have snapshots or slots."""
        return self.snapshot_store.series | self.snapshot_store.slots.series

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        arguments(request, KINDS[request.kind])

    async def run(self, request: OpRequest) -> Any:
        """Run the operation: list returns the reachable `Snapshot`s, fetch copies one to the given node."""
        match arguments(request, KINDS[request.kind]):
            case _Expect(series, senders, tiers, keeps_one, slots_buddy):
                for tier in tiers:
                    await asyncio.to_thread(self.snapshot_store.folder, tier, series)
                self.snapshot_store.expect(series, {*senders, *self.snapshot_store.senders(series)})
                if keeps_one is not None:
                    self.snapshot_store.set_keeps_one(series, keeps_one)
                if slots_buddy is not None:
                    self.snapshot_store.set_slots_buddy(series, slots_buddy)
            case _Fetch(snapshot, node, url):
                self.snapshot_store.slots.keep_only(snapshot)
                fetch = self._fetch_slot if snapshot.tier == SLOT else self._fetch_snapshot
                await fetch(snapshot, Holder(node, url), request.deadline_s)
            case _List(series, remote_ranks, slots):
                found = self.snapshot_store.slots.listed(series) if slots else []
                for tier in self.snapshot_store.roots:
                    found += await self._listed(tier, series, remote_ranks if tier == "remote" else None)
                return list(map(plain, found))
            case _SeriesArgs(series):
                await asyncio.to_thread(self.snapshot_store.free, series)
        return {}

    async def _fetch_snapshot(self, snapshot: Snapshot, to: Holder, timeout_s: float) -> None:
        with await asyncio.to_thread(self._open_snapshot, snapshot) as file:
            if to.node == self._node:
                self.snapshot_store.slots.wanted.drop(snapshot)
                wanted = self.snapshot_store.path(snapshot, wanted=True)
                claim = MemoryClaim(snapshot.bytes, "the snapshot", wanted.parent)
                await asyncio.to_thread(_copy, file, snapshot.bytes, wanted, claim)
            else:
                await self._send(file, snapshot, to, timeout_s, wanted=True)

    async def _fetch_slot(self, slot: Snapshot, to: Holder, timeout_s: float) -> None:
        slots = self.snapshot_store.slots
        file = await asyncio.to_thread(slots.as_file, slot)
        if to.node == self._node:
            slots.wanted.put(slot, file)
            return

        def send(client: PeerClient, stop: threading.Event) -> None:
            def pieces() -> Iterator[memoryview]:
                for piece in file.pieces():
                    if stop.is_set():
                        raise OpFailed("sending the slot was cancelled")
                    yield piece

            client.send(Request("PUT", f"/v1/slot/wanted?{urlencode(plain(slot))}", slot.bytes, pieces))

        await self._in_own_thread(send, to, timeout_s, Flow("urgent"))

    async def receive_slot(
        self, sender: str, slot: Snapshot | SlotPart, pieces: AsyncIterable[bytes]
    ) -> None:
        """Receive a slot for a rank to load, or a part to keep. Raises like `receive`."""
        self._check_expected(sender, slot.series)
        if isinstance(slot, SlotPart):
            await self.snapshot_store.slots.copies.receive(sender, slot, pieces)
        else:
            await self.snapshot_store.slots.wanted.receive(slot, pieces)

    def _connect_to_buddy(self, buddy: Holder) -> PeerClient:
        return StandingClient(self.routes, buddy, self._trust, _SEND_TIMEOUT_S, Flow("replication"))

    async def handle_request(self, session: Session, ask: Ask) -> Any:
        """Answer a rank's request about snapshots or slots: see `Ask`. Raises `OpFailed`."""
        try:
            if ask.kind == "slot_order":
                return plain(self._slot_order(session, msgspec.convert(ask.args, _Token).token))
            if ask.kind == "shelf":
                series = msgspec.convert(ask.args, _SeriesArgs).series
                return str(self.snapshot_store.shelf(series, session.owner))
            snapshot = msgspec.convert(ask.args, Snapshot)
            if ask.kind == "draft":
                self._replication(session, snapshot)
                return self.snapshot_store.open_draft(snapshot, session.owner)
            if ask.kind == "wanted":
                return self.snapshot_store.open_wanted(snapshot, session.owner)
            if ask.kind == "slots":
                if not self._takes_checkpoints_in(session, snapshot):
                    self._replication(session, snapshot)
                self._check_relief()
                return self.snapshot_store.slots.create(snapshot, _user_of(session), session.id)
            if ask.kind == "left_slots" and session.protection.resuming:
                is_own = snapshot.rank == session.rank
                return self.snapshot_store.slots.open_left(snapshot, _user_of(session), is_own=is_own)
            if ask.kind == "left_slots":
                raise OpFailed("this rank does not wait for a checkpoint")
            if ask.kind == "room":
                self._replication(session, snapshot)
                await asyncio.to_thread(self.snapshot_store.prune, snapshot, MEMORY_KEPT - 1)
            else:
                await self._accept_snapshot(session, snapshot)
        except (OSError, CheckpointError, msgspec.ValidationError) as error:
            raise OpFailed(str(error)) from error
        return {}

    async def receive(
        self, sender: str, snapshot: Snapshot, pieces: AsyncIterable[bytes], *, wanted: bool
    ) -> None:
        """Receive another node's snapshot. Raises `OSError`, or `Refused` if no operator announced it."""
        snapshot = self._admit(sender, snapshot, wanted=wanted)
        if not wanted:
            await asyncio.to_thread(self._make_room_for_copy, snapshot)
        path = self.snapshot_store.path(snapshot, wanted=wanted)
        claim = MemoryClaim(snapshot.bytes, "the snapshot", path.parent, is_optional=not wanted)
        with atomic_write(path) as file:
            async for piece in pieces:
                claim.filled(file.write(piece))
                if file.tell() > snapshot.bytes:
                    break
            if file.tell() != snapshot.bytes:
                raise Refused("bad-request", f"received {file.tell()} of {snapshot.bytes} bytes")
        await asyncio.to_thread(self.snapshot_store.prune, snapshot, MEMORY_KEPT)

    async def receive_part(
        self, sender: str, snapshot: Snapshot, part: Part, pieces: AsyncIterable[bytes], *, wanted: bool
    ) -> Receipt:
        """Like `receive`, for one part."""
        snapshot = self._admit(sender, snapshot, wanted=wanted)
        key = (sender, snapshot.series, snapshot.rank, wanted)
        assembly = self._assemblies.get(key)
        if assembly is None or assembly.number < part.upload:
            if assembly:
                assembly.discard()
            path = self.snapshot_store.path(snapshot, wanted=wanted)
            assembly = self._assemblies[key] = Assembly(part.upload, snapshot, path)
            if not wanted:
                try:
                    await asyncio.to_thread(self._make_room_for_copy, snapshot)
                except OSError:
                    assembly.discard()
                    raise
        if (assembly.number, assembly.snapshot) != (part.upload, snapshot):
            raise Refused("bad-request", "this part is not of the rank's latest upload")
        at = part.offset
        async for piece in pieces:
            assembly.write(at, piece)
            at += len(piece)
        assembly.part_ended(part.offset, at)
        if assembly.stored:
            await asyncio.to_thread(self.snapshot_store.prune, snapshot, MEMORY_KEPT)
        return Receipt(assembly.stored)

    def _make_room_for_copy(self, coming: Snapshot) -> None:
        """Raises `OSError` if this node's own job needs the room."""
        self.snapshot_store.make_room_for_copy(coming)
        self._check_relief()
        MemoryClaim(coming.bytes, "the snapshot", self.snapshot_store.roots["memory"], is_optional=True)

    def _give_back_if_short(self, ranks: list[RankStatus]) -> None:
        """Delete the snapshots in memory if the ranks need it, but never while a recovery may need them."""
        if {rank.state for rank in ranks} != {"training"} or not all(rank.connected for rank in ranks):
            return
        store = self.snapshot_store
        pids = {rank.job: rank.pid for rank in ranks}.values()  # in a fleet, each job has its own cgroup
        slots_bytes = store.slots.held_bytes()
        if self._give_back_copies(pids):
            return
        if slots_bytes and any(pressure(slots_bytes + store.held_bytes(), None, pid) for pid in pids):
            store.slots.give_back()  # they go before snapshots, since they only save time
            return
        if not (held_bytes := store.held_bytes()):
            return
        for pid in pids:
            if where := pressure(held_bytes, store.roots["memory"], pid):
                self._given_back_bytes = held_bytes
                self._short_pid = pid
                asyncio.get_running_loop().run_in_executor(None, store.give_back)  # it may take seconds
                text = f"{where} is short of memory: {held_bytes / 1e6:,.0f} MB of snapshots were deleted"
                self._spool.append("note", {"text": text})
                return

    def _give_back_copies(self, pids: Iterable[int]) -> bool:
        """Drop the copies of slots if these ranks need the memory. Return whether that may be enough."""
        slots = self.snapshot_store.slots
        if (copies_bytes := slots.room.used_bytes) < SMALL_BYTES:
            return False
        all_bytes = copies_bytes + slots.held_bytes() + self.snapshot_store.held_bytes()
        if not any(pressure(all_bytes, None, pid) for pid in pids):
            return False
        is_first_time = slots.room.is_open
        slots.give_back_copies()
        return is_first_time

    def _check_relief(self) -> None:
        """Raise `OSError` while what was given back would have to be given back again."""
        if self._given_back_bytes:
            what = "keeping snapshots again"
            folder = self.snapshot_store.roots["memory"]
            MemoryClaim(self._given_back_bytes, what, folder, is_optional=True, pid=self._short_pid)
            self._given_back_bytes = 0

    def _admit(self, sender: str, snapshot: Snapshot, *, wanted: bool) -> Snapshot:
        self._check_expected(sender, snapshot.series)
        if wanted:
            self.snapshot_store.slots.wanted.drop(snapshot)
        return msgspec.structs.replace(snapshot, tier="memory")

    def _check_expected(self, sender: str, series: str) -> None:
        if sender not in self.snapshot_store.senders(series):
            raise Refused(
                "forbidden", f"{self._node} expects no snapshots from {sender}: replicate the job again"
            )

    def sweep(self, sessions: Sessions) -> None:
        """Delete what ended jobs have left, and what running ones have no memory for."""
        for key in [key for key, assembly in self._assemblies.items() if assembly.expired]:
            self._assemblies.pop(key).discard()
        self.snapshot_store.slots.drop_left(sessions.ranks(), time.monotonic())
        if not self.series:
            return
        ranks = list(map(self._orders.vetted, sessions.ranks()))
        states = {(order.series, rank.state) for rank in ranks if (order := rank.protection.replication)}
        written = {series for series, state in states if state in ("training", "standing")}
        for series in {series for series, state in states if state == "finished"} - written:
            self.snapshot_store.free(series)
        with contextlib.suppress(OSError):
            self.snapshot_store.sweep(written)
            self._give_back_if_short(sessions.ranks())
        with contextlib.suppress(OSError, RuntimeError):  # the second: no thread can be started
            self.slot_senders.follow(ranks, self.snapshot_store.slots_buddy)

    async def _listed(self, tier: str, series: str, ranks: set[int] | None) -> list[Snapshot]:
        try:
            return await asyncio.wait_for(
                asyncio.to_thread(self.snapshot_store.listed, tier, series, ranks), _LIST_S
            )
        except OSError:
            return []

    def _slot_order(self, session: Session, token: int) -> Replication:
        """Return an order that lets a rank keep slots on this node, and nothing else. Raises `OSError`.

        All nodes give a job's ranks the same series, and no guest can get that of another user or job.
        """
        named = f"{session.guest} {session.job} {token}"
        order = Replication(hashlib.sha256(named.encode()).hexdigest()[:16], Cadence())
        self._orders.record(session.owner, session.job, order)
        return order

    def _takes_checkpoints_in(self, session: Session, taken: Snapshot) -> bool:
        saving = session.protection.saving
        if saving is None or (taken.series, taken.rank) != (saving.order.series, session.rank):
            return False
        return self._orders.allows(session.owner, session.job, saving.order)

    def _replication(self, session: Session, taken: Snapshot) -> Replication:
        """Return the order under which a rank takes this snapshot. Raises `OpFailed` without one."""
        replication = session.protection.replication
        if (
            replication is None
            or (taken.series, taken.rank, taken.tier) != (replication.series, session.rank, "memory")
            or not self._orders.allows(session.owner, session.job, replication)
        ):
            raise OpFailed("this rank is not configured to take these snapshots")
        return replication

    async def _accept_snapshot(self, session: Session, taken: Snapshot) -> None:
        replication = self._replication(session, taken)
        path, cadence = self.snapshot_store.take_draft(taken, session.owner), replication.cadence
        try:
            self._check_relief()
            snapshot_signature.append(path, taken.name, self._trust)
        except (OSError, CheckpointError):
            path.unlink(missing_ok=True)
            raise
        taken = msgspec.structs.replace(taken, bytes=path.stat().st_size)
        await asyncio.to_thread(self.snapshot_store.prune, taken, MEMORY_KEPT)
        tiers = {tier: n for tier, n in (("disk", cadence.disk_steps), ("remote", cadence.remote_steps)) if n}
        for tier, steps in tiers.items():
            if taken.step % steps == 0:
                self._store(session.job, path, msgspec.structs.replace(taken, tier=tier), cadence.keep)
        if replication.buddy:
            url, timeout_s = replication.buddy_url, _SEND_TIMEOUT_S + taken.bytes / _SEND_BYTES_PER_S
            with path.open("rb") as file:
                await self._send(file, taken, Holder(replication.buddy, url), timeout_s, wanted=False)
        for tier in tiers:
            if reason := self._store_errors.get((taken.series, taken.rank, tier)):
                raise OpFailed(reason)

    def _store(self, job: str, path: Path, snapshot: Snapshot, keep: int) -> None:
        """Copy a snapshot to its tier in the background, one at a time: an open file pins its memory."""
        key = (snapshot.series, snapshot.rank, snapshot.tier)
        what = (
            f"the snapshot of rank {snapshot.rank} of {job} at step {snapshot.step} is not on {snapshot.tier}"
        )
        if key in self._storing:
            self._record_failure(key, f"{what}: the previous one is still being written")
            return
        file = path.open("rb")

        def write() -> None:
            with file:
                _copy(file, snapshot.bytes, self.snapshot_store.path(snapshot))
            self.snapshot_store.prune(snapshot, keep)

        async def store() -> None:
            try:
                await asyncio.to_thread(write)
                self._store_errors.pop(key, None)
            except (OSError, OpFailed) as error:
                self._record_failure(key, f"{what}: {error}")
            finally:
                del self._storing[key]

        self._storing[key] = asyncio.ensure_future(store())

    def _record_failure(self, key: tuple[str, int, str], why: str) -> None:
        if key not in self._store_errors:
            self._spool.append("note", {"text": why})
        self._store_errors[key] = why

    def _open_snapshot(self, snapshot: Snapshot) -> BinaryIO:
        try:
            return self.snapshot_store.path(snapshot).open("rb")
        except FileNotFoundError as error:
            raise OpFailed(f"the snapshot of step {snapshot.step} is no longer stored: plan again") from error

    async def _send(
        self, file: BinaryIO, snapshot: Snapshot, to: Holder, timeout_s: float, *, wanted: bool
    ) -> None:
        target, flow = ("wanted", Flow("urgent")) if wanted else ("kept", Flow("replication"))
        own = FileIO(os.dup(file.fileno()))  # the thread may outlive this call

        def send(client: PeerClient, stop: threading.Event) -> None:
            with own:
                upload(client, f"/v1/snapshot/{target}", snapshot, own.fileno(), stop)

        await self._in_own_thread(send, to, timeout_s, flow)

    async def _in_own_thread(
        self, send: Callable[[PeerClient, threading.Event], None], to: Holder, timeout_s: float, flow: Flow
    ) -> None:
        """Its own, so that a recovery never waits for a thread. The event tells it to stop."""
        stop = threading.Event()
        pool = ThreadPoolExecutor(1)
        stall_s = min(timeout_s, _STALL_S)
        sent = pool.submit(lambda: send(PeerClient(self.routes, to, self._trust, stall_s, flow), stop))
        try:
            await asyncio.wait_for(asyncio.wrap_future(sent), timeout_s)
        except (OSError, ValueError, identity.IdentityError, msgspec.MsgspecError) as error:
            raise OpFailed(f"cannot send the snapshot to {to.node}: {str(error) or 'timed out'}") from error
        finally:
            stop.set()
            pool.shutdown(wait=False)


def _copy(file: BinaryIO, size_bytes: int, path: Path, claim: MemoryClaim | None = None) -> None:
    """Copy no more than `size_bytes`: the file's writer may still have it open."""
    with atomic_write(path) as out:
        while piece := file.read(min(_PIECE_BYTES, size_bytes - out.tell())):
            out.write(piece)
            if claim:
                claim.filled(len(piece))


def _user_of(session: Session) -> JobUser:
    return JobUser(session.job, session.protection.tenant, session.guest)
