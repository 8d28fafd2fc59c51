"""What a handover does differently in a stalled job.

A rank died or a connection broke, and all live ranks are blocked in the aborted step (`step/attempt.py`).
One of them, the donor replica, acts for a dead rank: it has the rank's parameters and optimizer in its own
replica, and the remaining small state in memory (`replication/reconstruct.py`). In the protocol the donor is
an ordinary source, although it shares a process with a survivor. The boundary is the step at which all ranks
are blocked, once `align` has brought them there.
"""

from torch.distributed import Store

from gridagent import wire
from gridagent.train.common import trace
from gridagent.train.errors import HandoverError
from gridagent.train.handover.rendezvous import Rendezvous
from gridagent.train.rank.runtime import Runtime
from gridagent.train.replication.follower import Follower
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


def align(runtime: Runtime, attempts: Attempts, rendezvous: Rendezvous, order: wire.HandoverJoin) -> int:
    """Bring all live ranks to the same boundary, and return its step once all have reported theirs.

    A rank that applied a step had the gradients of all ranks. So all have entered that step's vote, and
    those that did not see it succeed apply the step too. Raises `HandoverError` if that does not hold.
    Ranks that go back to a snapshot stay where they are, and the furthest step only names the handover.
    """
    if not attempts.is_aborted and not runtime.mailbox.blocked:
        raise HandoverError(f"rank {runtime.rank} is not blocked: nothing to recover")
    step = runtime.step
    entered = attempts.is_aborted and attempts.entered
    goes_back = order.back_to is not None
    boundary = agree_on_boundary(
        rendezvous, order.members, runtime.rank, step, entered=entered, may_lag=goes_back
    )
    trace.info("the live ranks agree to continue at step %s", boundary)
    if step < boundary and not goes_back:
        runtime.mailbox.request_stop(boundary)
        attempts.apply()
    return boundary


def agree_on_boundary(
    rendezvous: Rendezvous,
    members: list[wire.Member],
    rank: int,
    step: int,
    *,
    entered: bool,
    may_lag: bool = False,
) -> int:
    """Publish this rank's step, and return the furthest step of all live ranks and hot standbys.

    Args:
        rendezvous: Where the members publish their steps.
        members: The handover's members.
        rank: This process's rank.
        step: The step in or before which this rank is blocked.
        entered: Whether this rank has entered the vote of `step`, and so can still apply that step.
        may_lag: Whether ranks may be any number of steps behind, because all go back to a snapshot.

    Raises `HandoverError` if a rank lags too far.
    """
    ranks = live_ranks(members)
    keys = [f"stand/{live}" for live in ranks]
    keys += [f"shadow/{member.rank}" for member in members if member.state_from == "shadow"]
    rendezvous.store.set(f"stand/{rank}", f"{step} {int(entered)}")
    checked = [] if may_lag else ranks
    result = rendezvous.agree("boundary", keys, lambda values: _boundary_or_error(checked, values))
    if not result.isdigit():
        raise HandoverError(result)
    return int(result)


def _boundary_or_error(ranks: list[int], values: list[bytes]) -> str:
    positions = [[int(word) for word in value.split()] for value in values]
    boundary = max(position[0] for position in positions)
    for rank, (step, entered) in zip(ranks, positions, strict=False):  # the standbys' votes come last
        if step + entered < boundary:
            return (
                f"rank {rank} is blocked before step {step} and another rank before step {boundary}: no vote"
                " can have caused this; requeue the job"
            )
    return str(boundary)
