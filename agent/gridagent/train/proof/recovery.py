"""Try what a recovery after a kill would do, while every rank lives."""

import hashlib

from gridagent.train.replication.reconstruct import assemble, variable_doubts
from gridagent.train.runtime import Runtime
from gridagent.train.state.inventory import VARIABLES, Entry, StateError, entry_bytes
from gridagent.train.step.attempt import Attempts
from gridagent.train.transport import partial
from gridagent.train.variables.variables import describe
from gridagent.wire.proof import Proof


def checksums(entries: list[Entry]) -> dict[str, str]:
    """Return a checksum of each entry. The variables hold the same values, but not as the same bytes."""
    sums = partial.checksums(entries, 0)
    return {
        entry.name: hashlib.sha256(
            sums[entry.name].encode() if entry.name in sums else entry_bytes(entry)
        ).hexdigest()[:16]
        for entry in entries
        if not entry.name.startswith(VARIABLES)
    }


def rebuild_peer(runtime: Runtime, attempts: Attempts) -> Proof:
    """As its donor: rebuild the peer's state at this boundary, and compare it with its checksums."""
    buddy = attempts.buddy_exchange.store
    assert buddy is not None
    peer = buddy.peer_states[runtime.step]
    try:
        rebuilt = checksums(assemble(runtime.state, attempts.window, buddy, peer)[0])
    except StateError as error:
        return Proof(no_replica=str(error))
    wrong, doubtful = variable_doubts(buddy, peer)
    if name := next(
        (name for name, theirs in peer.buddy_state.check.items() if name and rebuilt.get(name) != theirs), ""
    ):
        return Proof(
            no_replica=f"{name} differs from rank {runtime.rank}'s: turn on snapshots, or add a standby"
        )
    return Proof(no_replica="; ".join(map(describe, wrong[:1])), unverified=list(map(describe, doubtful)))


def why_no_recovery(attempts: Attempts) -> str:
    """Return why this rank could not repeat its step after a peer's death; "" if it could."""
    if not attempts.enabled:
        return attempts.disabled_reason or "its steps do not run within session.attempt()"
    return attempts.known_blocker
