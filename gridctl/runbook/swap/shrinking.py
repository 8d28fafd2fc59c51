"""Decide who computes the batches of dead ranks that get no spare, and how far a job may shrink. Pure.

A *share* is one rank's part of the global batch. The busiest process sets the pace, so shares are spread.
"""

import math
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import Blocker, Member
from gridctl.errors import Refused
from gridctl.model.fleet import GIVEN_UP, Job, Rank
from gridctl.model.policy import Policy
from gridctl.runbook.swap.preflight import fatal


def floor(job: Job, policy: Policy) -> int:
    """Return the fewest processes that the job may shrink to."""
    return math.ceil(job.world_size / policy.shares_per_rank_max)


def blockers(job: Job, staying: Sequence[Rank], policy: Policy) -> Iterator[Blocker]:
    """Yield what forbids continuing with only the `staying` ranks."""
    if not all(rank.protection.shrinks for rank in staying):
        yield fatal(
            "not-possible",
            f"{job.name} cannot shrink: that requires DDP, one loader, one process group, no collectives but"
            " all_reduce, broadcast and barrier, and a script that calls session.shares() for each batch",
        )
    elif 0 < len(staying) < floor(job, policy):
        yield fatal(
            "shrunk",
            f"{job.name} would have {len(staying)} of its {job.world_size} ranks left, and its floor is"
            f" {floor(job, policy)}: park a spare, or set shares_per_rank_max ="
            f" {math.ceil(job.world_size / len(staying))} in policy.toml",
        )


def hint(job: Job, policy: Policy) -> Iterator[Blocker]:
    """Yield, for a stalled job without a spare, that it can shrink or that it is at its floor."""
    staying = [rank for rank in job.ranks if rank.state == "standing"]
    if job.state == "standing" and all(rank.protection.shrinks for rank in staying):
        advice = f"to continue without a spare: `gridctl recover rank {job.name} --shrink`"
        yield next(blockers(job, staying, policy), fatal("job-stands", advice))


def with_shares(job: Job, survivors: Sequence[Member], staying: Sequence[Rank]) -> list[Member]:
    """Give each share of the dead ranks to the survivor that has the fewest, preferably the buddy.

    Each dead rank's stored state is read by another survivor. Raises `Refused` if there are too few.
    """
    dead = {rank.rank for rank in job.ranks if rank.state in GIVEN_UP}
    reads = {rank.rank: rank.ward for rank in staying if rank.ward in dead}
    unread = sorted(dead.difference(reads.values()))
    idle = [rank.rank for rank in staying if rank.rank not in reads]
    if len(unread) > len(idle):
        raise Refused("state-lost", f"more than half of the processes of {job.name} have died at once")
    reads |= zip(idle, unread, strict=False)
    held = {rank.rank: list(rank.protection.adopted) for rank in staying}
    for orphan in sorted(dead.union(job.absent).difference(*held.values())):
        *_, adopter = min((len(held[rank]), reads.get(rank) != orphan, rank) for rank in held)
        held[adopter].append(orphan)
    return [replace(m, adopts=reads.get(m.rank, -1), shares=sorted(held[m.rank])) for m in survivors]


def lost_shares(job: Job, members: Sequence[Member]) -> Iterator[Blocker]:
    """Yield a blocker unless one of the next generation's `members` computes each absent rank's batches."""
    if lost := set(job.absent).difference(*(member.shares for member in members)):
        yield fatal(
            "shrunk",
            f"no agent reports which rank of {job.name} computes the batches of rank {min(lost)}: try again,"
            f" or if that rank has died, run `gridctl recover rank {job.name} --shrink`",
        )


def consequences(job: Job, survivors: Sequence[Member], policy: Policy) -> Blocker:
    """Return what the operator accepts by shrinking the job to these members."""
    absent = sorted(set(range(job.world_size)) - {member.rank for member in survivors})
    most = max(len(member.shares) for member in survivors)
    outlook = (
        f"It keeps {plural(len(survivors), 'rank')} of {job.world_size}; its floor is {floor(job, policy)}"
    )
    return Blocker(
        code="shrunk",
        text=f"{job.name} continues without rank {', '.join(map(str, absent))}: same global batch and"
        " schedule, summed in a different order. Steps take up to"
        f" {f'{most + 1} times' if most > 1 else 'twice'} as long; work that only an absent rank did (logs,"
        f" checkpoints) continues only if the script checks session.ranks. {outlook}",
        fatal=False,
    )
