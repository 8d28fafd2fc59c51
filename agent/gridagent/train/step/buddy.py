"""Buddy state: the small per-rank state that no replica has, sent to another rank before each vote.

Each rank sends its random states, buffers, loader position and variables to its *buddy*, and stores those of
its *peer* (`ring.py`). It sends them twice in step T: in the vote, and as a final state at the end of the
step.

If the rank dies between the two, recovery uses the first. That equals the rank's state at the start of step
T+1 if nothing changes after the vote, in the step's *tail*, which `check_tail` verifies. State rebuilt from a
buddy state is compared with the *mark*, a fingerprint that the rank itself wrote (`state/fingerprint.py`).
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import torch
from torch import Tensor

from gridagent.train.common import device
from gridagent.train.errors import SessionError
from gridagent.train.rank.inventory import RankState, StateError
from gridagent.train.rank.saved_objects import (
    Fetched,
    Packed,
    Part,
    Probe,
    SavedObject,
    digest_of,
    packed,
    read_loaders,
    save_trees,
)
from gridagent.train.state.fingerprint import fingerprint
from gridagent.train.state.rng import Rng
from gridagent.train.state.shares import SHARES, Share, pack_shares
from gridagent.train.step.undo import BufferCopy, Buffers
from gridagent.train.variables.baseline import Snapshot
from gridagent.train.variables.variables import Sent

_encode = msgspec.msgpack.Encoder().encode
#: The most that is sent of parameters that differ between replicas, with their optimizer state.
_DRIFTING_BYTES_MAX = 32 << 20
_DRIFTING = (
    "it trains parameters that were frozen when DistributedDataParallel was made, which DDP does not keep"
    " equal"
    " on all ranks"
)
_NO_STEP_YET = "no step has finished since the rank started sending buddy state"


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
        self.check: Callable[[], dict[str, str]] | None = None  #: fills the next `BuddyState.check`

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
            return self._encode_error(step, error)
        self.follows = True
        return self._encode_state(own, final=False)

    def _encode_error(self, step: int, error: Exception) -> bytes:
        self._own = None
        self._sent = []
        self._variables = Sent()
        why = f"cannot read the state of a registered object: {type(error).__name__}: {error}"
        return _encode(BuddyState(step, why, [], b"", b"", [], [], [], {}, {}))

    def _wait_for_streams(self) -> None:
        """Wait for the device if the state may hold tensors. Reading them waits for one stream only."""
        own = self._own
        if (
            own is None
            or self.buffers.names
            or any(kept.tensors for kept in (*own.extra, *own.trees.values()))
        ):
            device.synchronize_all()

    def write_final(self) -> bytes:
        """Encode our final buddy state, as `check_tail` read it."""
        own = self._own
        now = self.ended
        assert own is not None
        assert now is not None
        self._own = now.as_sent(drawn=own.drawn)
        check = self.check() if self.check else {}
        self.check = None
        return self._encode_state(self._own, final=True, check=check)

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

    def _encode_state(self, own: _Own, *, final: bool, check: dict[str, str] | None = None) -> bytes:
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
            check=check or {},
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
        self._wait_for_streams()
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
