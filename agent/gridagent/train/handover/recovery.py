"""What a handover does differently in a stalled job.

A rank died or a connection broke, and all live ranks are blocked in the aborted step (`step/attempt.py`).
One of them, the donor replica, acts for a dead rank: it has the rank's parameters and optimizer in its own
replica, and the remaining small state in memory (`replication/reconstruct.py`). In the protocol the donor is
an ordinary source, although it shares a process with a survivor. The boundary is the step at which all ranks
are blocked, once `align` has brought them there.
"""

from collections.abc import Callable

from torch.distributed import Store

from gridagent import wire
from gridagent.train.errors import HandoverError
from gridagent.train.handover.rendezvous import await_keys
from gridagent.train.replication.follower import Follower
from gridagent.train.runtime import Runtime
from gridagent.train.step.attempt import Attempts


def dead_sources(me: wire.Member, members: list[wire.Member]) -> list[wire.Member]:
    """Return the dead sources that this process acts for, besides its own role."""
    sources = [member for member in members if member.role == "source" and member.session == me.session]
    return sources if me.role == "survivor" else []


def live_ranks(members: list[wire.Member]) -> list[int]:
    """Return the ranks that have a live process: survivors, and sources that need no donor replica."""
    survivors = {member.session for member in members if member.role == "survivor"}
    return [
        member.rank
        for member in members
        if member.role == "survivor" or (member.role == "source" and member.session not in survivors)
    ]


def publish_standby_vote(runtime: Runtime, follower: Follower | None, store: Store) -> None:
    """Publish the standby's last vote for `align`: its rank may be the only one that saw it succeed."""
    store.set(f"shadow/{runtime.rank}", str(follower.voted if follower else -1))


def align(
    runtime: Runtime,
    attempts: Attempts,
    store: Store,
    members: list[wire.Member],
    abort_reason: Callable[[], str],
) -> int:
    """Bring all live ranks to the same boundary, and return its step once all have reported theirs.

    A rank that applied a step had the gradients of all ranks. So all have entered that step's vote, and
    those that did not see it succeed apply the step too. Raises `HandoverError` if that does not hold, and
    as soon as `abort_reason` returns a reason.
    """
    ranks = live_ranks(members)
    standby_keys = [f"shadow/{member.rank}" for member in members if member.state_from == "shadow"]
    if not attempts.is_aborted and not runtime.blocked:
        raise HandoverError(f"rank {runtime.rank} is not blocked: nothing to recover")
    step, entered = runtime.step, attempts.is_aborted and attempts.entered
    store.set(f"stand/{runtime.rank}", f"{step} {int(entered)}")
    await_keys(store, [*standby_keys, *(f"stand/{rank}" for rank in ranks)], abort_reason)
    positions = {rank: store.get(f"stand/{rank}").decode().split() for rank in ranks}
    boundary = max(
        [*(int(at) for at, _ in positions.values()), *(int(store.get(key)) for key in standby_keys)]
    )
    behind = {rank: at for rank, (at, entered) in positions.items() if int(at) < boundary}
    for rank in behind:
        at, had_entered = positions[rank]
        if int(at) < boundary - 1 or had_entered != "1":
            raise HandoverError(
                f"rank {rank} is blocked before step {at} and another rank before step {boundary}: no vote"
                " can have caused this; requeue the job"
            )
    if runtime.rank in behind:
        with runtime.lock:
            runtime.stop_at = boundary
            runtime.attention = True
        attempts.apply()
    return boundary
