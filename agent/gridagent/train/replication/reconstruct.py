"""Rebuild a rank's state at the start of an aborted step: our own, or a dead peer's from its buddy state."""

from collections.abc import Callable
from dataclasses import replace

import msgspec
from torch import Tensor

from gridagent.train.rank.inventory import (
    RankState,
    StateEntry,
    StateError,
    rng_entries_of,
    variable_entries,
)
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.saved_objects import Packed, SavedObject, packed
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.rng import Rng
from gridagent.train.state.shares import SHARES, pack_shares
from gridagent.train.step.attempt import Attempts
from gridagent.train.step.buddy import Boundary, Buddy, PeerState
from gridagent.train.step.undo import Window
from gridagent.train.variables.records import Stuck, carried_forward
from gridagent.train.variables.variables import Sent


def rebuild_peer_state(
    runtime: Runtime, attempts: Attempts, step: int, mark: str = ""
) -> tuple[list[StateEntry], Callable[[], list[StateEntry]]]:
    """Return the whole state of this buddy's peer at the start of `step`, for `transfer.send_state`.

    Call it in the training thread, at the boundary before `step` or in the aborted step `step`, which can
    then only be repeated.

    Args:
        mark: the last mark that the dead process wrote ("STEP DIGEST"); "" if unknown.

    Returns:
        The entries, and a function that returns the RNG entries among them.

    Raises:
        StateError: the state cannot be rebuilt, or `mark` is of this step and has another digest.
    """
    window, buddy = attempts.window, attempts.buddy_exchange.store
    owner = attempts.buddy_exchange.ring.peer
    peer = buddy.peer_states.get(step) if buddy is not None else None
    if buddy is None or peer is None:
        raise StateError(
            f"rank {runtime.rank} has no buddy state of rank {owner} for step {step}: buddy state is first"
            " sent in the first vote after start-up"
        )
    if step != runtime.step:
        raise StateError(
            f"rank {runtime.rank} is at step {runtime.step} and cannot rebuild the state of step {step}"
        )
    try:
        if attempts.is_aborted:
            attempts.rewind()
        assembled = assemble(runtime.state, window, buddy, peer)
        if digest_at(mark, step) not in ("", peer_digest(window, buddy, peer)):
            buddy.mismatches[step] = (
                "the rebuilt state differs from what the rank had: after its last vote, the script changed"
                " something on that rank that it did not change on the donor replica"
            )
            raise StateError(buddy.mismatches[step])
        return assembled
    except StateError as error:
        raise StateError(f"rank {owner} at step {step}: {error}") from error


def donor_blocker(runtime: Runtime, attempts: Attempts) -> str:
    """Return why this blocked rank cannot be its peer's donor replica, as far as known now; "" if it can."""
    buddy = attempts.buddy_exchange.store
    peer = buddy.peer_states.get(runtime.step) if buddy is not None else None
    if buddy is None or peer is None or len(peer.buddy_state.extra) != len(buddy.buffers.extra):
        return ""  # it will not be asked to; nor will another stage of a pipeline
    if why := attempts.repeat_blocker() or attempts.window.boundary_blocker():
        return why
    try:
        _peer_parts(runtime.state, attempts.window, buddy, peer)
    except StateError as error:
        return str(error)
    return buddy.mismatches.get(runtime.step, "")


def digest_at(mark: str, step: int) -> str:
    """Return the digest in `mark` if the mark is of the start of `step`, else ""."""
    at, digest, *_ = *mark.split(), "", ""
    return digest if at == str(step) else ""


def peer_digest(window: Window, buddy: Buddy, peer: PeerState) -> str:
    """Return the fingerprint of the peer's state that `assemble` builds."""
    buddy_state, live = peer.buddy_state, {}
    for index in _changed_buffers(buddy, peer):
        live[index] = buddy.buffers.live(index)
    trees = [
        packed(window.ended_trees[name]) if name in peer.replicated else buddy_state.trees[name]
        for name in window.ended_trees
    ]
    objects = [*buddy_state.extra, *trees, *buddy_state.loaders.values()]
    return buddy.digest(buddy_state.rng, buddy.buffers.replaced(peer.copy, live), objects)


def own_state(
    runtime: Runtime, attempts: Attempts, step: int
) -> tuple[list[StateEntry], Callable[[], list[StateEntry]]]:
    """Return this rank's own state at the start of the aborted step `step`, which can then only be repeated.

    The live objects do not hold it, even after `rewind`: the loader has already yielded the window's
    batches. Returns and raises like `rebuild_peer_state`.
    """
    buddy = attempts.buddy_exchange.store
    if buddy is None or buddy.ended is None or buddy.ended.step != step:
        raise StateError(f"rank {runtime.rank} did not keep its state at the start of step {step}")
    attempts.rewind()
    return state_at_boundary(runtime.state, attempts.window, buddy, buddy.ended)


def state_at_boundary(
    state: RankState, window: Window, buddy: Buddy, ended: Boundary
) -> tuple[list[StateEntry], Callable[[], list[StateEntry]]]:
    """Build the result of `own_state`. `state` has been rewound to the start of the window."""
    values = {buddy.buffers.names[i]: value for i, value in buddy.buffers.parts(ended.buffers)}
    entries = _replica(state, window, values)
    for (name, _), kept in zip(buddy.buffers.extra, ended.extra, strict=True):
        entries += [replace(entry, category="buffers") for entry in kept.entries(name)]
    entries += variable_entries(state.variables.send(ended.variables), ended.variables.large)
    for name in state.trees:
        entries += window.ended_trees[name].entries(name)
    for name in state.loaders:
        entries += _unpacked(name, "other", ended.loaders[name])
    if state.shares.ended:
        entries.append(StateEntry(SHARES, "other", pack_shares(state.shares.ended)))
    rng = rng_entries_of(ended.rng)
    return [*entries, *rng], lambda: rng


def assemble(
    state: RankState, window: Window, buddy: Buddy, peer: PeerState
) -> tuple[list[StateEntry], Callable[[], list[StateEntry]]]:
    """Build `rebuild_peer_state`'s result from a replica at the same step, whose end `window` has."""
    buffers, entries = _peer_parts(state, window, buddy, peer)
    rng = unpack_rng_entries(peer.buddy_state.rng)
    drifting = {name: part.tensor() for name, part in peer.buddy_state.drifting.items()}
    entries += variable_entries(*peer_variables(state, buddy, peer))
    return [*_replica(state, window, buffers | drifting), *entries, *rng], lambda: rng


def _peer_parts(
    state: RankState, window: Window, buddy: Buddy, peer: PeerState
) -> tuple[dict[str, Tensor], list[StateEntry]]:
    """Return the peer's buffers and objects. Raises `StateError` if one cannot be recovered."""
    buddy_state = peer.buddy_state
    if buddy_state.unusable:
        raise StateError(f"its buddy state is unusable: {buddy_state.unusable}")
    if buddy.suspect_step == buddy_state.step + 1 and not buddy_state.final:
        raise StateError(
            f"its buddy state is unusable: in step {buddy_state.step} the script changed random states"
            " or a loader between the vote and end_step, at least on the donor replica"
        )
    buffers = {buddy.buffers.names[i]: value for i, value in buddy.buffers.parts(peer.copy)}
    for index in _changed_buffers(buddy, peer):
        name = buddy.buffers.names[index]
        if index in buddy.differing:
            raise StateError(f"{name} is rank-local and changed after the vote: it cannot be recovered")
        buffers[name] = buddy.buffers.live(index)
    entries: list[StateEntry] = []
    for (name, _), extra in zip(buddy.buffers.extra, buddy_state.extra, strict=True):
        entries += _unpacked(name, "buffers", extra)
    for name in state.trees:
        entries += _tree(name, peer, window.ended_trees[name])
    for name, position in buddy_state.loaders.items():
        entries += _unpacked(name, "other", position)
    return buffers, entries


def _changed_buffers(buddy: Buddy, peer: PeerState) -> set[int]:
    """Return the buffers that have changed since the peer's buddy state was captured."""
    return set() if peer.buddy_state.final else buddy.tail.union(peer.buddy_state.tail)


def _replica(state: RankState, window: Window, given: dict[str, Tensor]) -> list[StateEntry]:
    """Return this replica's parameters and optimizer state, with the `given` buffers and other tensors."""
    entries = state.marker_entries()
    with window.as_ended():
        for entry in state.inventory(loaders=False):
            if entry.name in given:
                entries.append(replace(entry, data=given[entry.name]))
            elif entry.category in ("parameters", "optimizer"):
                entries.append(entry)
    return entries


def peer_variables(state: RankState, buddy: Buddy, peer: PeerState) -> tuple[Sent, dict[str, Tensor]]:
    """Return the peer's variables after its last step, and those of its large tensors that we have too."""
    theirs, ours = peer.buddy_state.variables, peer.our_variables
    if buddy.ended is None:
        return theirs, {}
    ended = buddy.ended.variables
    large = {
        name: tensor for name, tensor in ended.large.items() if theirs.sums.get(name) == ours.sums.get(name)
    }
    if not peer.buddy_state.final and theirs.start:
        after = state.variables.send(ended)
        changes = msgspec.msgpack.encode(carried_forward(theirs.records(), ours.records(), after.records()))
        theirs = msgspec.structs.replace(theirs, changes=changes, blobs=after.blobs | theirs.blobs)
    return theirs, large


def variable_doubts(buddy: Buddy, peer: PeerState) -> tuple[list[Stuck], list[Stuck]]:
    """Return the peer's variables that a recovery is known to get wrong, and those that it may."""
    theirs, ours = peer.buddy_state.variables, peer.our_variables
    wrong, doubtful = list[Stuck](), theirs.stuck()
    changes, large = theirs.records(), buddy.ended.variables.large if buddy.ended else {}
    for name, their_sum in theirs.sums.items():
        is_state = name in changes and not changes[name][0]  # else it is new in each step, such as a batch
        if ours.sums.get(name) != their_sum or name not in large:
            (wrong if is_state else doubtful).append(
                Stuck(name, "it is too large for another rank to keep a copy")
            )
        elif peer.buddy_state.final and checksum(large[name]) != their_sum:
            wrong.append(
                Stuck(name, "it is large, and changes between a step's end and the next optimizer step")
            )
    return wrong, doubtful


def _tree(name: str, peer: PeerState, now: SavedObject) -> list[StateEntry]:
    """Return a registered object of the peer: ours if it is replicated, else the peer's as of the vote."""
    if name in peer.replicated:
        return now.entries(name)
    ours = peer.ours.get(name)
    if ours is None or not ours.same(now):
        raise StateError(f"{name} is rank-local and changed after the vote: it cannot be recovered")
    return _unpacked(name, "other", peer.buddy_state.trees[name])


def unpack_rng_entries(packed: bytes) -> list[StateEntry]:
    """Return the `RankState.rng_entries` of the process that packed these states. Raises `StateError`."""
    try:
        return rng_entries_of(Rng.unpack(packed))
    except msgspec.MsgspecError as error:
        raise StateError(f"packed random states are damaged: {error}") from None


def _unpacked(name: str, category: str, packed: Packed) -> list[StateEntry]:
    entries = [StateEntry(name, category, packed.data)]
    for i, part in enumerate(packed.tensors):
        if part is None:
            raise StateError(f"{name} is rank-local and holds a large tensor: it cannot be recovered")
        entries.append(StateEntry(f"{name}#{i}", category, part.tensor()))
    return entries
