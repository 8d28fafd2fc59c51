"""Where a dead rank's state comes from, and how many steps that costs. Pure.

In this order: a hot standby, a live replica (DDP, HSDP), a snapshot in a node's memory, on its disk, in the
remote store. With the first two no step is lost; with a snapshot all ranks go back to its step.
"""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from gridagent.wire import TIERS, Snapshot
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Rank, Spare
from gridctl.model.plans import ROLLBACK, Request, Source

LIVE = ("standby", "replica")
_STEPS_NAMED = 8


class Copy(msgspec.Struct, frozen=True):
    """A snapshot, and a node that can read it."""

    node: str
    snapshot: Snapshot


class Shelves(msgspec.Struct, frozen=True):
    """What the nodes have of a job's snapshots, and why these are asked for."""

    copies: Sequence[Copy]
    because: str


class Way(msgspec.Struct, frozen=True, kw_only=True):
    """What was chosen."""

    live: dict[int, str] = {}  #: dead rank -> one of `LIVE`
    back: dict[int, Copy] = {}  #: every rank -> what it goes back to; else none
    steps_lost: int = 0
    sources: list[Source] = []


def keeper(rank: Rank, job: Job) -> Rank | None:
    """The living rank that has its small state: random states, buffers, loader."""
    return next((its for its in job.ranks if its.ward == rank.rank and its.state == "standing"), None)


def has_all(standby: Spare | None, job: Job) -> bool:
    """Is it known to have what its rank had where the job stands?"""
    return standby is not None and standby.following is not None and standby.following.step >= job.step


def without_loss(request: Request, job: Job, dead: Sequence[Rank], standbys: Mapping[int, Spare]) -> Way:
    """Raises `Refused` state-lost where a rank has neither standby nor replica, or none is wanted."""
    if request.runbook == ROLLBACK or request.source in TIERS or request.step >= 0:
        raise Refused("state-lost", "a snapshot is asked for")
    live, sources = {}, []
    for rank in dead:
        hindrances = {
            "standby": _no_standby(rank, job, standbys.get(rank.rank)),
            "replica": _no_replica(rank, job),
        }
        usable = [name for name, why in hindrances.items() if not why and request.source in ("", name)]
        if not usable:
            why = "; ".join(filter(None, hindrances.values()))
            raise Refused("state-lost", f"rank {rank.rank} of {job.name} died: {why}")
        live[rank.rank] = usable[0]
        sources += [
            Source(name, name == usable[0], None if why else 0, f"rank {rank.rank}: {why or 'it is there'}")
            for name, why in hindrances.items()
        ]
    return Way(live=live, sources=[*sources, *_not_needed(job)] if dead else [])


def going_back(request: Request, job: Job, dead: Sequence[Rank], shelves: Shelves) -> Way:
    """The newest step of which every rank has a snapshot, or the one that is asked for. Raises `Refused`."""
    # While a job trains, what is in memory is gone before anybody has read a plan.
    order = TIERS if job.state == "standing" else (*TIERS[1:], TIERS[0])
    homes = {rank.rank: rank.node for rank in job.ranks}
    copies = sorted(
        (its for its in shelves.copies if _is_past(its.snapshot, job)),
        key=lambda its: (order.index(its.snapshot.tier), its.node != homes.get(its.snapshot.rank), its.node),
    )
    needy = {rank.rank for rank in dead or job.ranks}
    by_tier = {
        tier: _whole([c for c in copies if c.snapshot.tier == tier or c.snapshot.rank not in needy], job)
        for tier in TIERS
    }
    offered = [] if request.source in LIVE else by_tier.get(request.source, _whole(copies, job))
    if job.state != "standing" and not request.source and request.step < 0:
        offered = by_tier["disk"] or by_tier["remote"] or offered
    back = next((its for its in offered if request.step in (-1, _step(its))), None)
    if back is None:
        raise Refused("state-lost", f"{shelves.because}; {_none(request, job, offered)}")
    used = {back[rank].snapshot.tier for rank in needy}
    sources = [Source(" or ".join(LIVE), False, None, shelves.because)]
    for tier, sets in by_tier.items():
        best = back if tier in used else next(iter(sets), None)
        told = f"has steps {_steps(sets)}" if sets else "has no step of all ranks"
        sources.append(Source(tier, tier in used, _lost(job, best) if best else None, told))
    return Way(back=back, steps_lost=_lost(job, back), sources=sources)


def _is_past(snapshot: Snapshot, job: Job) -> bool:
    """Not of steps that were rolled back, perhaps because they had diverged."""
    rewinds = [*(job.replication.rewinds if job.replication else []), [job.epoch - 1, job.step]]
    return not any(snapshot.epoch <= epoch and snapshot.step > step for epoch, step in rewinds)


def _no_standby(rank: Rank, job: Job, standby: Spare | None) -> str:
    if standby is None or standby.following is None:
        return "it has no standby"
    following = standby.following
    # One that is still hot has not heard of the death: it is at this step, or within the one before.
    if has_all(standby, job) or following.state == "hot":
        return ""
    if (
        following.step == job.step - 1
        and (its := keeper(rank, job))
        and (following.tail or not its.protection.sharded)
    ):
        return ""
    return f"its standby on {standby.node} has step {following.step} and cannot come to step {job.step}"


def _no_replica(rank: Rank, job: Job) -> str:
    its = keeper(rank, job)
    if its is None:
        return (
            "no living rank keeps its loader's position, random state and buffers (its keeper died too, or no"
            " step was finished since one of them came)"
        )
    return "no other rank has its shard" if its.protection.sharded else ""


def _not_needed(job: Job) -> Iterator[Source]:
    for tier in TIERS:
        steps = getattr(job.replication.cadence, f"{tier}_steps") if job.replication else 0
        yield Source(
            tier, False, None, f"not looked at: one every {steps} steps" if steps else "no snapshots go there"
        )


def _whole(copies: Sequence[Copy], job: Job) -> list[dict[int, Copy]]:
    """For each boundary that all ranks have, the newest first: rank -> its first copy."""
    sets: dict[tuple[int, int], dict[int, Copy]] = {}
    for copy in copies:
        sets.setdefault((copy.snapshot.epoch, copy.snapshot.step), {}).setdefault(copy.snapshot.rank, copy)
    return [sets[key] for key in sorted(sets, reverse=True) if sets[key].keys() == set(range(job.world_size))]


def _step(back: Mapping[int, Copy]) -> int:
    return back[0].snapshot.step


def _lost(job: Job, back: Mapping[int, Copy]) -> int:
    """Of a job that trains, agents tell the last step that has ended."""
    return max(0, job.step + (job.state != "standing") - _step(back))


def _steps(sets: Sequence[Mapping[int, Copy]]) -> str:
    return ", ".join(str(_step(its)) for its in sets[:_STEPS_NAMED])


def _none(request: Request, job: Job, offered: Sequence[Mapping[int, Copy]]) -> str:
    if offered:
        return f"there is none of step {request.step}, but of {_steps(offered)}"
    if request.source:
        return f"nothing is to be had from {request.source}: leave --from out"
    what = "no step has a snapshot of every rank" if job.replication else "`gridctl replicate` was not set up"
    return f"{what}: requeue the job, it starts from its checkpoint"
