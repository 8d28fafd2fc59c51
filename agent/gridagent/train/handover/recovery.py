"""What a handover does differently in a stalled job.

A rank died or a connection broke, and all live ranks are blocked, each where it noticed (`step/attempt.py`).
All go back to a slot or a snapshot. In the protocol, a survivor also acts as the source of each dead rank,
although it sends no state.
"""

from gridagent import wire
from gridagent.train.handover.rendezvous import Rendezvous


def dead_sources(me: wire.Member, members: list[wire.Member]) -> list[wire.Member]:
    """Return the dead sources that this process acts for, besides its own role."""
    sources = [member for member in members if member.role == "source" and member.session == me.session]
    return sources if me.role == "survivor" else []


def live_ranks(members: list[wire.Member]) -> list[int]:
    """Return the ranks that have a live process: survivors, and sources for which no survivor acts."""
    survivors = {member.session for member in members if member.role == "survivor"}
    return [
        member.rank
        for member in members
        if member.role == "survivor" or (member.role == "source" and member.session not in survivors)
    ]


def agree_on_boundary(rendezvous: Rendezvous, members: list[wire.Member], rank: int, step: int) -> int:
    """Publish the step at which this rank is blocked, and return the furthest of all live ranks.

    That step only names the handover, since the ranks stay where they are until they go back.
    """
    rendezvous.store.set(f"stand/{rank}", str(step))
    keys = [f"stand/{live}" for live in live_ranks(members)]
    return int(rendezvous.agree("boundary", keys, lambda steps: str(max(map(int, steps)))))
