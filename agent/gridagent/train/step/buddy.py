"""Buddy state: the small per-rank state that no replica has, sent to another rank before each vote.

Each rank sends its random states, buffers, loader position and variables to its *buddy*, and stores those of
its *peer* (`ring.py`). It sends them twice in step T: in the vote, and as a final state at the end of the
step.

If the rank dies between the two, recovery uses the first. That equals the rank's state at the start of step
T+1 if nothing changes after the vote, in the step's *tail*, which `check_tail` verifies. State rebuilt from a
buddy state is compared with the *mark*, a fingerprint that the rank itself wrote (`state/fingerprint.py`).
"""

import contextlib
import hashlib
import logging
import os
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, cast

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor

from gridagent.train import device
from gridagent.train.collectives.failures import CollectiveError
from gridagent.train.collectives.sockets import real_group
from gridagent.train.errors import SessionError
from gridagent.train.runtime import Runtime
from gridagent.train.state.fingerprint import BEGUN, MarkFile, fingerprint
from gridagent.train.state.inventory import RankState, StateEntry, StateError, tree_entries
from gridagent.train.state.packing import memory_of, unpack
from gridagent.train.state.rng import Rng
from gridagent.train.state.shares import SHARES, Share, pack_shares
from gridagent.train.step.fsdp import replica_shift
from gridagent.train.step.ring import Neighbours, neighbours, shift
from gridagent.train.step.undo import (
    BufferCopy,
    Buffers,
    SavedObject,
    digest_of,
    save_trees,
)
from gridagent.train.variables.baseline import Snapshot
from gridagent.train.variables.variables import Sent

_log = logging.getLogger("gridagent.train")
_encode = msgspec.msgpack.Encoder().encode
#: Distinguishes buddy messages from the script's own. The remainder of a long message uses the next tag.
_TAG = 0x67726964
_HEAD_BYTES = 8
_INITIAL_CAPACITY_BYTES = 16 << 10  #: of the first message; both ends grow it by the same rule
#: The most that is sent of parameters that differ between replicas, with their optimizer state.
_DRIFTING_BYTES_MAX = 32 << 20
_DRIFTING = (
    "it trains parameters that were frozen when DistributedDataParallel was made, which DDP does not keep"
    " equal"
    " on all ranks"
)
_NO_STEP_YET = "no step has finished since the rank started sending buddy state"


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A tensor as bytes."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes

    @classmethod
    def from_tensor(cls, tensor: Tensor) -> "Part":
        """Copy a tensor's bytes."""
        dtype = str(tensor.dtype).removeprefix("torch.")
        return cls(dtype, tuple(tensor.shape), bytes(memory_of(device.on_host(tensor).contiguous())))

    def tensor(self) -> Tensor:
        """Return a new tensor with these bytes."""
        empty = torch.empty(self.shape, dtype=getattr(torch, self.dtype), device="cpu")
        memory_of(empty)[:] = self.data
        return empty


class Packed(msgspec.Struct, frozen=True, array_like=True):
    """A registered object's state. A large tensor is None in `tensors`, and its digest is in `large`."""

    data: bytes
    tensors: list[Part | None] = []
    large: list[bytes] = []

    def value(self) -> Any:
        """Return the state, which must hold no large tensor. Raises `PackError`."""
        return unpack(self.data, [part.tensor() for part in self.tensors if part])


class Fetched(msgspec.Struct, frozen=True, array_like=True):
    """The first batch that a loader gave after a step boundary."""

    digest: str
    rng: bytes  #: the random states before the fetch; empty if the loader drew no random number


class Probe(msgspec.Struct, frozen=True, array_like=True):
    """A loader's state at the start of `step`, the batch that followed, and the registered objects then."""

    step: int
    state: Packed
    fetched: Fetched
    trees: dict[str, Packed]


class BuddyState(msgspec.Struct, frozen=True, array_like=True):
    """What one rank sends to its buddy in the vote of `step`."""

    step: int
    unusable: str  #: why this state must not be used; "" if it may
    tail: list[int]  #: buffers that change after the vote, so that they are not what is sent here
    layout: bytes  #: digest over the buffers' names, dtypes and shapes
    rng: bytes
    flats: list[Part]
    large: list[Part | None]  #: None: unchanged since the previous buddy state
    extra: list[Packed]
    trees: dict[str, Packed]
    loaders: dict[str, Packed]
    fetched: dict[str, Fetched] = {}  #: in this step, by loader
    followed: bool = False  #: a final buddy state follows
    final: bool = False  #: it was written at the end of the step, so nothing has changed since
    variables: Sent = Sent()  #: blobs that were in the previous buddy state are empty
    drifting: dict[str, Part] = {}  #: entries in which a replica differs
    check: dict[str, str] = {}  #: for a proof: its id under "", and checksums of the rank's entries


_decode = msgspec.msgpack.Decoder(BuddyState).decode


@dataclass(frozen=True, slots=True)
class PeerState:
    """The peer's state at the start of one step, and our registered objects at the same vote."""

    buddy_state: BuddyState
    copy: BufferCopy
    replicated: frozenset[str]  #: registered objects whose values have always equalled ours
    ours: dict[str, SavedObject]
    our_variables: Sent = field(default_factory=Sent)


@dataclass(frozen=True, slots=True)
class _Own:
    """Our own small state at a vote."""

    step: int
    rng: Rng
    buffers: BufferCopy
    extra: list[SavedObject]
    trees: dict[str, SavedObject]
    loaders: dict[str, Packed]
    drawn: bool  #: reading a loader's state drew random numbers
    variables: Snapshot


@dataclass(frozen=True, slots=True)
class Boundary:
    """Our own small state at the end of a step."""

    step: int  #: the step that begins at this boundary
    rng: Rng
    buffers: BufferCopy
    extra: list[SavedObject]
    trees: dict[str, SavedObject]
    loaders: dict[str, Packed]
    variables: Snapshot

    def with_shares(self, shares: dict[int, Share]) -> "Boundary":
        """Return this boundary for a rank that has adopted more shares at it."""
        return replace(self, loaders=self.loaders | _as_loader(shares))

    def as_sent(self, *, drawn: bool) -> _Own:
        """Return this boundary as the final state of the previous step."""
        return _Own(
            self.step - 1, self.rng, self.buffers, self.extra, self.trees, self.loaders, drawn, self.variables
        )


class Buddy:
    """Encodes the buddy states of one `RankState` and stores those of its peer. Does no I/O.

    In each step, `write` encodes this rank's state for the vote, and `take` stores the peer's. After the
    vote, `applied` drops the peer's older states. At the end of the step, `check_tail` reads the state again,
    and `write_final` encodes it.

    These methods run in the training thread. A handover's joining thread reads `peer_states`, `ended` and
    `probes` while the job is stalled.
    """

    def __init__(self, state: RankState) -> None:
        self.buffers = Buffers(state)
        self.peer_states: dict[int, PeerState] = {}  #: step -> the peer's state at its start
        self.tail: set[int] = set()  #: our buffers that change after the vote
        self.differing: set[int] = set()  #: buffers that have ever differed from the peer's
        self.unusable = _NO_STEP_YET  #: why what we send must not be used
        #: The step at whose start our state differed from what we sent in the vote. The peer's may differ
        #: too.
        self.suspect_step = -1
        self.mismatches: dict[int, str] = {}  #: step -> how the peer's own mark contradicts its buddy state
        self.follows = False  #: our last buddy state announced a final one
        self._fetched: dict[str, Fetched] = {}
        self._state = state
        self._layout = hashlib.sha256("\n".join(self.buffers.describe()).encode()).digest()
        self.ended: Boundary | None = None  #: our own state at the end of the last step
        self._own: _Own | None = None
        self._rank_specific: set[str] = set()  #: rank-specific objects: they have differed from the peer's
        self._sent: list[Tensor] = []  #: large buffers as last sent
        self._large: list[Tensor] = []  #: the peer's large buffers
        self._variables = Sent()  #: our variables, as last sent
        self._blobs: dict[str, bytes] = {}  #: the blobs of the peer's last buddy state
        self.check: Callable[[], dict[str, str]] = dict  #: fills `BuddyState.check`

    def forget_sent(self) -> None:
        """Forget the exchanged large buffers: new connections start with complete states."""
        self._sent = []
        self._large = []
        self._variables = Sent()

    def write(self, step: int, fetched: dict[str, Fetched] | None = None) -> bytes:
        """Encode our buddy state for the vote of `step`, or only the error if the state cannot be read."""
        self.follows = False
        self._fetched = fetched or {}
        try:
            own = self._own = self._read(step)
        except Exception as error:  # including those of a registered object's state_dict
            self._own = None
            self._sent = []
            self._variables = Sent()
            why = f"cannot read the state of a registered object: {type(error).__name__}: {error}"
            return _encode(BuddyState(step, why, [], b"", b"", [], [], [], {}, {}))
        self.follows = True
        return self._encode_state(own, final=False)

    def write_final(self) -> bytes:
        """Encode our final buddy state, as `check_tail` read it."""
        own = self._own
        now = self.ended
        assert own is not None
        assert now is not None
        self._own = now.as_sent(drawn=own.drawn)
        return self._encode_state(self._own, final=True)

    def write_boundary(self, step: int, shares: dict[int, Share]) -> bytes:
        """Encode our whole state at the start of `step` with these shares; nothing if it was not kept."""
        if self._own is None or self.ended is None or self.ended.step != step:
            return b""
        self.forget_sent()
        return self._encode_state(self.ended.with_shares(shares).as_sent(drawn=self._own.drawn), final=True)

    def take_boundary(self, data: bytes) -> None:
        """Add the shares to our last boundary, and store the peer's `write_boundary` if we lack its state."""
        if self._own is None or self.ended is None:
            return
        self.ended = self.ended.with_shares(self._state.shares.ended)
        if data and not self.peer_states:
            self._own = self.ended.as_sent(drawn=self._own.drawn)
            self.take(self._own.step, data)

    def _encode_state(self, own: _Own, *, final: bool) -> bytes:
        sent: list[Tensor | None] = [*self._sent] or [None] * len(own.buffers.large)
        drifting = self._state.drifting_entries() if final else []
        unusable = "" if final else self.unusable or (_DRIFTING if self._state.drifting() else "")
        if sum(entry.nbytes for entry in drifting) > _DRIFTING_BYTES_MAX:
            drifting = []
            unusable = f"{_DRIFTING}: turn on snapshots, or add a standby"
        known = self._variables.blobs
        self._variables = self._state.variables.send(own.variables, with_sums=True)
        blobs = {digest: b"" if digest in known else blob for digest, blob in self._variables.blobs.items()}
        buddy_state = BuddyState(
            own.step,
            "reading a loader's state draws random numbers" if own.drawn else unusable,
            [] if final else sorted(self.tail),
            self._layout,
            own.rng.pack(),
            [Part.from_tensor(flat) for flat in own.buffers.flats],
            [
                None if buffer is previous else Part.from_tensor(buffer)
                for buffer, previous in zip(own.buffers.large, sent, strict=True)
            ],
            [packed(kept) for kept in own.extra],
            {name: packed(kept) for name, kept in own.trees.items()},
            own.loaders,
            self._fetched,
            followed=self.follows and not final,
            final=final,
            variables=msgspec.structs.replace(self._variables, blobs=blobs),
            drifting={e.name: Part.from_tensor(e.data) for e in drifting if isinstance(e.data, Tensor)},
            check=self.check() if final else {},
        )
        self._sent = own.buffers.large
        return _encode(buddy_state)

    def probes(self, step: int) -> dict[str, Probe]:
        """Build probes of the peer's loaders from its last two buddy states before `step`."""
        before = self.peer_states.get(step - 1)
        last = self.peer_states.get(step)
        if (
            before is None
            or last is None
            or (before.buddy_state.unusable and not before.buddy_state.followed)
        ):
            return {}
        return {
            name: Probe(step - 1, before.buddy_state.loaders[name], fetched, last.buddy_state.trees)
            for name, fetched in last.buddy_state.fetched.items()
            if name in before.buddy_state.loaders
        }

    def take(self, step: int, data: bytes) -> None:
        """Store the peer's buddy state as its state at the start of `step` + 1.

        Raises:
            StateError: `data` is damaged.
            SessionError: the ranks are at different steps.
        """
        try:
            state = _decode(data)
            self._blobs = {
                digest: blob or self._blobs[digest] for digest, blob in state.variables.blobs.items()
            }
            variables = msgspec.structs.replace(state.variables, blobs=self._blobs)
            state = msgspec.structs.replace(state, variables=variables)
        except (msgspec.MsgspecError, KeyError) as error:
            raise StateError(f"the buddy state of another rank is damaged: {error}") from None
        if state.step != step:
            raise SessionError(
                f"this rank is at step {step}, another at step {state.step}: call session.end_step() the same"
                " number of times on every rank"
            )
        if state.layout != self._layout:
            why = state.unusable or "its buffers do not match this rank's"
            self._large = []
            self.peer_states[step + 1] = PeerState(
                msgspec.structs.replace(state, unusable=why), BufferCopy([], []), frozenset(), {}
            )
            return
        before = self._large or [torch.empty(0)] * len(state.large)
        self._large = [
            old if part is None else part.tensor() for part, old in zip(state.large, before, strict=True)
        ]
        copy = BufferCopy([part.tensor() for part in state.flats], self._large)
        ours: dict[str, SavedObject] = {}
        if self._own is not None:
            ours = self._own.trees
            self._rank_specific.update(
                name for name, kept in ours.items() if state.trees.get(name) != packed(kept)
            )
            self.differing |= self.buffers.changed(copy, self._own.buffers, self.differing)
        self.peer_states[step + 1] = PeerState(
            state, copy, frozenset(ours.keys() - self._rank_specific), ours, self._variables
        )

    def applied(self, step: int) -> None:
        """Drop the peer's states from before `step`, whose vote has succeeded."""
        self.peer_states = {start: peer for start, peer in self.peer_states.items() if start >= step}

    def check_tail(self, *, loaders: bool) -> None:
        """Check whether the sent state changed after the vote. `loaders`: check the loaders too."""
        own = self._own
        self.ended = None
        if own is None:
            return
        if self.buffers.names or any(kept.tensors for kept in (*own.extra, *own.trees.values())):
            device.synchronize_all()  # reading them would wait for the current stream only
        at_end = (read_loaders(self._state.loaders) if loaders else own.loaders) | self._shares()
        rng = Rng.read(self._state.generators)
        copy = self.buffers.copy()
        trees = save_trees(self._state)
        variables = self._state.variables.capture()
        now = Boundary(own.step + 1, rng, copy, self._read_extra(), trees, at_end, variables)
        self.ended = now
        changed = [] if own.rng.same(now.rng) else ["random states"]
        self.tail |= self.buffers.changed(own.buffers, now.buffers, self.tail)
        if any(not kept.same(after) for kept, after in zip(own.extra, now.extra, strict=True)):
            changed.append("extra state of modules")
        if own.loaders != now.loaders:
            changed.append("a loader")
        rank_specific = sorted(self._rank_specific & own.trees.keys() & now.trees.keys())
        changed += [name for name in rank_specific if not own.trees[name].same(now.trees[name])]
        if self.unusable == _NO_STEP_YET:
            self.unusable = ""
        if changed:
            # The peer runs the same script, and may die before it can report the same change.
            self.suspect_step = own.step + 1
        if changed and not self.unusable:
            self.unusable = (
                f"its script changes {' and '.join(changed)} between the vote and end_step, and the rank died"
                " between the two or in the first step with such a change"
            )

    def _read(self, step: int) -> _Own:
        rng = Rng.read(self._state.generators)
        loaders = read_loaders(self._state.loaders)
        drawn = bool(loaders) and not torch.equal(torch.get_rng_state(), rng.tensors["rng/torch"])
        if drawn:
            rng.put_back()
        extra = self._read_extra()
        trees = save_trees(self._state)
        variables = self._state.variables.capture()
        return _Own(step, rng, self.buffers.copy(), extra, trees, loaders | self._shares(), drawn, variables)

    def _shares(self) -> dict[str, Packed]:
        return _as_loader(self._state.shares.now)

    def _read_extra(self) -> list[SavedObject]:
        return [SavedObject.capture(name, module.get_extra_state()) for name, module in self.buffers.extra]

    def fingerprint(self) -> str:
        """Return the fingerprint of our state as `check_tail` last read it; "" if it read none."""
        if (now := self.ended) is None:
            return ""
        objects = [*map(packed, now.extra), *map(packed, now.trees.values()), *now.loaders.values()]
        return self.digest(now.rng.pack(), now.buffers, objects)

    def digest(self, rng: bytes, copy: BufferCopy, objects: list[Any]) -> str:
        """Return a digest that is equal on two ranks with equal states.

        `objects` holds extra states, registered objects and loaders.
        """
        return fingerprint(self._layout, rng, copy.flats, [*map(digest_of, copy.large), *objects])


def _as_loader(shares: dict[int, Share]) -> dict[str, Packed]:
    """Return adopted shares, which travel and are checked like one more loader's position."""
    return {SHARES: Packed(pack_shares(shares))} if shares else {}


def read_loaders(loaders: dict[str, Any]) -> dict[str, Packed]:
    """Read the loaders' positions. Raises `StateError`, and whatever their own code raises."""
    return {
        name: _packed_entries(tree_entries(name, "other", loader.state_dict()))
        for name, loader in loaders.items()
    }


def packed(kept: SavedObject) -> Packed:
    """Convert a saved object to the form used in buddy states and fingerprints."""
    parts = [None if copy is None else Part.from_tensor(copy) for copy in kept.copies]
    return Packed(kept.packed, parts, kept.large_digests())


def _packed_entries(entries: list[StateEntry]) -> Packed:
    plain, *rest = [entry.data for entry in entries]
    assert isinstance(plain, bytes)
    return Packed(plain, [Part.from_tensor(tensor) for tensor in rest if isinstance(tensor, Tensor)])


class BuddyExchange:
    """Sends this rank's buddy state to its buddy, and receives the peer's, in the training thread.

    `store` encodes and keeps the states. It is None until the first vote, and is dropped when the job goes
    back to a snapshot or stops voting.

    Args:
        runtime: The state that the session's parts share.
        fetched: Returns, by loader, the first batch of the running step.
    """

    def __init__(self, runtime: Runtime, fetched: Callable[[], dict[str, Fetched]]) -> None:
        self._runtime = runtime
        self._fetched = fetched
        self._sending: list[Any] = []
        self._receiving: tuple[Tensor, Any] | None = None  #: the next message's buffer and work
        self.store: Buddy | None = None
        replica = replica_shift(runtime.state, runtime.world_size)
        self.shift = replica or shift(runtime.world_size)
        self.sharded = replica == 0  #: our parameters and optimizer state differ from the peer's
        self._group: weakref.ref[Any] | None = None  #: the group of the last exchange
        self._capacity = [
            _INITIAL_CAPACITY_BYTES,
            _INITIAL_CAPACITY_BYTES,
        ]  #: capacity of the outgoing and of the incoming message
        self._recorded_bytes = 0  #: size of our start-up recording when the buddy last got it
        self._marks: MarkFile | None = None
        #: The step and fingerprint of the last boundary, until that step has begun.
        self._mark: tuple[int, str] | None = None

    @property
    def ring(self) -> Neighbours:
        """The rank that stores this rank's buddy state, and the one that sends us its own."""
        runtime = self._runtime
        return neighbours(runtime.rank, runtime.world_size, self.shift, tuple(runtime.absent))

    @property
    def peer_rank(self) -> int:
        """The peer whose buddy state this rank stores; -1 while it has none."""
        return self.ring.peer if self.store and self.store.peer_states else -1

    def exchange(self, step: int) -> None:
        """Send our buddy state and wait for the peer's. Raises `CollectiveError` if a peer is gone.

        There is no need to wait for the send: the buddy does not vote until it has our state.
        """
        runtime = self._runtime
        if self.store is None:
            self.store = Buddy(runtime.state)
        inner = dist.group.WORLD.inner  # type: ignore[union-attr]
        if inner is None:
            raise CollectiveError("the process groups were dropped")
        if self._group is None or self._group() is not inner:
            self._group = weakref.ref(inner)  # a strong reference would keep its sockets open
            self._capacity = [_INITIAL_CAPACITY_BYTES, _INITIAL_CAPACITY_BYTES]
            self._recorded_bytes = 0
            self.store.forget_sent()
        del inner
        self._expect()
        payload = self.store.write(step, self._fetched())
        try:
            self.store.take(step, self._swap_with_recording(payload))
        except StateError as error:
            _log.warning("rank %s: %s", runtime.rank, error)

    def take_pending_sends(self) -> list[Any]:
        """Return and forget the pending sends of our buddy state, which hold the group's sockets."""
        works = self._sending
        self._sending = []
        self._receiving = None
        return works

    def applied(self, step: int) -> None:
        """Record that the vote of `step` succeeded."""
        if self.store is not None:
            self.store.applied(step)

    def check_tail(self, *, loaders: bool) -> None:
        """Run `Buddy.check_tail` and write the mark of the new boundary."""
        if self.store is None:
            return
        if self._has_groups() and self._is_announced(self._runtime.step):
            with contextlib.suppress(CollectiveError):  # `exchange_final` hits the same error
                self._expect()
        self.store.check_tail(loaders=loaders)
        self._write_mark()

    def restate_boundary(self, peer_state: bytes, peer_recording: bytes) -> None:
        """After a shrink: keep what the new peer has sent, and mark our own state with its new shares."""
        self._runtime.registry.recording.peers[self.ring.peer] = peer_recording
        if self.store and self.ended and self.ended.step == self._runtime.step:
            self.store.take_boundary(peer_state)
            had_begun = self._mark is None
            self._write_mark()
            if had_begun:
                self.begun()

    def _write_mark(self) -> None:
        assert self.store is not None
        if self._marks is None:
            self._marks = MarkFile(os.environ.get("GRIDAGENT_SOCKET", ""), self._runtime.identity.session_id)
        if self.store.ended is not None:
            self._mark = (self.store.ended.step, self.store.fingerprint())
            self._marks.write(*self._mark)

    def exchange_final(self, step: int) -> None:
        """Exchange the final buddy states that were announced. Raises like `exchange`."""
        buddy = self.store
        if buddy is None or not self._has_groups():
            self.take_pending_sends()
            return
        receive = self._is_announced(step)
        if buddy.follows or receive:
            received = self._swap(buddy.write_final() if buddy.follows else None, receive=receive)
            works = self.take_pending_sends()
            self._runtime.registry.tolerate_failures().wait(lambda: [work.wait() for work in works])
            if receive:
                with contextlib.suppress(StateError):  # the first state stays, and records what it lacks
                    buddy.take(step, received)

    def _has_groups(self) -> bool:
        """Return whether the groups of the vote have not failed."""
        inner = cast(Any, dist.group.WORLD).inner
        return self._group is not None and inner is not None and self._group() is inner

    def _is_announced(self, step: int) -> bool:
        """Return whether the peer sends a final state for `step`."""
        peer = self.store.peer_states.get(step + 1) if self.store else None
        return peer is not None and peer.buddy_state.followed

    def begun(self) -> None:
        """Note in the mark that the next step has begun."""
        if self._marks is not None and self._mark is not None:
            step, digest = self._mark
            self._mark = None
            self._marks.write(step, digest + BEGUN)

    @property
    def ended(self) -> Boundary | None:
        """The latest boundary as `check_tail` read it; None if it read none."""
        return self.store.ended if self.store is not None else None

    def close(self) -> None:
        """Remove the mark file when this process gives up its rank."""
        if self._marks is not None:
            self._marks.remove()

    def _swap_with_recording(self, payload: bytes) -> bytes:
        """Run `_swap`, then exchange the start-up recording if it has grown: a spare needs it."""
        recording = self._runtime.registry.recording
        peer = self.ring.peer
        size_bytes = recording.size_bytes
        ours = recording.dump() if size_bytes != self._recorded_bytes else b""
        self._recorded_bytes = size_bytes
        data = self._swap(len(ours).to_bytes(_HEAD_BYTES, "little") + payload, receive=True)
        sizes = len(ours), int.from_bytes(data[:_HEAD_BYTES], "little")
        if any(sizes):
            out, received = (_host_bytes(size) for size in sizes)
            memory_of(out)[:] = ours
            self._send_and_receive(out, received, _TAG + 2)
            if received.numel():
                recording.peers[peer] = bytes(memory_of(received))
        return data[_HEAD_BYTES:]

    def _swap(self, sent: bytes | None, *, receive: bool) -> bytes:
        """Send a payload to the buddy and return the peer's. Takes one message if it fits the capacity."""
        payload = sent or b""
        out = _host_bytes(0)
        received = _host_bytes(0)
        work = None
        if sent is not None:
            out = _host_bytes(_HEAD_BYTES + self._capacity[0])
            first = len(payload).to_bytes(_HEAD_BYTES, "little") + payload[: self._capacity[0]]
            memory_of(out)[: len(first)] = first
        if receive:
            received, work = self._expect()
            self._receiving = None
        self._send_and_wait(out, received, work, _TAG)
        size = int.from_bytes(memory_of(received)[:_HEAD_BYTES], "little")
        data = bytes(memory_of(received)[_HEAD_BYTES : _HEAD_BYTES + size])
        more = [
            max(0, total - capacity)
            for total, capacity in zip((len(payload), size), self._capacity, strict=True)
        ]
        if any(more):
            out, received = (_host_bytes(count) for count in more)
            memory_of(out)[:] = payload[self._capacity[0] :]
            self._send_and_receive(out, received, _TAG + 1)
            data += bytes(memory_of(received))
        self._capacity = [
            max(capacity, 1 << (total - 1).bit_length())
            for capacity, total in zip(self._capacity, (len(payload), size), strict=True)
        ]
        return data

    def _expect(self) -> tuple[Tensor, Any]:
        """Start receiving the next message. Call it early: gloo sends only once the receiver is ready."""
        if self._receiving is None:
            received = _host_bytes(_HEAD_BYTES + self._capacity[1])
            self._receiving = received, self._receive(received, _TAG)
        return self._receiving

    def _receive(self, received: Tensor, tag: int) -> Any:
        if (ring := self.ring).buddy == self._runtime.rank or not received.numel():
            return None
        return world_call("recv", [received], ring.peer_index, tag)

    def _send_and_receive(self, out: Tensor, received: Tensor, tag: int) -> None:
        self._send_and_wait(out, received, self._receive(received, tag), tag)

    def _send_and_wait(self, out: Tensor, received: Tensor, work: Any, tag: int) -> None:
        """Start sending `out`, unless it is empty, and wait for the work that fills `received`."""
        if (ring := self.ring).buddy == self._runtime.rank:  # the job has shrunk to one process
            received.copy_(out)
            return
        if out.numel():
            self._sending.append(world_call("send", [out], ring.buddy_index, tag))
        if work is not None:
            self._runtime.registry.tolerate_failures().wait(work.wait)


def _host_bytes(count: int) -> Tensor:
    return torch.empty(count, dtype=torch.uint8, device="cpu")  # the script may have set a default device


def world_call(method: str, *args: Any) -> Any:
    """Start an operation on the world's inner group and return its work. Raises `CollectiveError`."""
    try:
        return getattr(real_group(cast(Any, dist.group.WORLD).inner), method)(*args)
    except (RuntimeError, AttributeError) as error:  # AttributeError: another thread has dropped the group
        raise CollectiveError(str(error)) from error
