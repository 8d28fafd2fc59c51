"""The `grow` runbook: give the ranks that a shrunken job runs without to spares. Pure.

It is a live swap in which the adopter, the rank that computes an absent rank's batches, is that rank's donor.
So every failure before the new generation runs leaves the job as it was.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from gridagent.wire import Blocker, LaunchSpec
from gridctl.assess.spares import Candidate
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node, Rank, Spare, ranks_of
from gridctl.model.plans import GROWN, Move, Request
from gridctl.model.policy import Policy
from gridctl.runbook import tenant_domain
from gridctl.runbook.engine.claims import Claims
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.preflight import fatal
from gridctl.runbook.swap.selection import (
    Selection,
    choose_spares,
    member_of,
    refuse_if_fatal,
    resolve_request,
)
from gridctl.runbook.swap.spares import NO_CLAIMS, Chosen

#: Fields of a request that mean nothing in a grow.
_UNUSED = ("devices", "assume_dead", "shadow", "source", "shrink")


def resolve_growth(request: Request, nodes: Mapping[str, Node]) -> tuple[Request, Job]:
    """Return the request, with the first adopter's node as its own, and the job. Raises `Refused`."""
    if unused := [name for name in _UNUSED if getattr(request, name)]:
        raise Refused("bad-request", f"a grow does not take {', '.join(unused)}: leave that out")
    job = resolve_request(replace(request, node="", rank=-1), nodes)[1]
    refuse_if_fatal(list(_job_blockers(request, job)))
    return replace(request, node=_adopter(_wanted(request, job)[0], job).node, shadow=False), job


def select_growth(
    request: Request,
    nodes: Mapping[str, Node],
    policy: Policy,
    claims: Claims = NO_CLAIMS,
    known: Mapping[str, Candidate] | None = None,
) -> Selection:
    """Choose spares for as many absent ranks as possible. Raises `Refused` with all blockers."""
    request, job = resolve_growth(request, nodes)
    blockers = list(tenant_domain.job_blockers(job))
    for name in sorted({rank.node for rank in job.ranks}):
        blockers += preflight.node_blockers(nodes[name], job.name, policy)
    refuse_if_fatal(blockers)
    # A spare must match the adopter, since the rank's own node may be long gone. It has no standby.
    wanted = [replace(_adopter(rank, job), rank=rank, session="") for rank in _wanted(request, job)]
    chosen = Chosen()
    for count in range(len(wanted), 0, -1):
        chosen = choose_spares(request, job, wanted[:count], nodes, policy, claims, known or {})
        if chosen.spares:
            break
    refuse_if_fatal(chosen.blockers)
    returning = [_last_process(rank, job, nodes, policy) or rank for rank in wanted[: len(chosen.spares)]]
    moves = [_move(rank, job, spare, nodes) for rank, spare in zip(returning, chosen.spares, strict=True)]
    absent = set(job.absent) - {move.rank for move in moves}
    survivors = [member_of("survivor", rank.rank, rank, nodes) for rank in job.ranks]
    survivors = [replace(m, shares=[rank for rank in m.shares if rank in absent]) for m in survivors]
    senders = {move.source.session for move in moves}
    members = sorted(survivors + [move.source for move in moves], key=lambda member: member.rank)
    return Selection(
        request=request,
        job=job,
        moves=moves,
        returning=returning,
        spares=chosen.spares,
        ranking=chosen.ranking,
        members=members + [move.target for move in moves],
        chair=min(survivors, key=lambda member: (member.session in senders, member.rank)),
        blockers=[_summed_differently(), *blockers, *chosen.blockers],
        notes=[
            *_notes(job, moves, sorted(absent)),
            *claims.notes(chosen.spares, job.name),
            *tenant_domain.spare_notes(job.tenant, chosen.spares, nodes),
        ],
        leaves_domain=any(tenant_domain.is_foreign(job.tenant, nodes[s.node]) for s in chosen.spares),
    )


def launch_doubts(move: Move, own: LaunchSpec, adopters: LaunchSpec) -> Iterator[str]:
    """Yield a doubt if a rank's command line may be left over from an earlier job of the same name."""
    if (own.argv, own.cwd) != (adopters.argv, adopters.cwd):
        yield (
            f"rank {move.rank} is started with the command line and folder that {move.origin} has on record,"
            f" which differ from those of rank {adopters.rank}. This is wrong if all ranks were started alike"
        )


def _job_blockers(request: Request, job: Job) -> Iterator[Blocker]:
    if any(rank.state == "standing" for rank in job.ranks):
        yield fatal("job-stands", f"{job.name} is stalled: run `gridctl fix {job.name}` first")
    elif not job.absent:
        yield fatal(
            "nothing-to-move",
            f"{job.name} has not shrunk, and cannot grow beyond its world size of {job.world_size}",
        )
    elif request.rank not in (-1, *job.absent):
        yield fatal(
            "nothing-to-move",
            f"{job.name} runs without {_named(job.absent)}, not without rank {request.rank}: omit --rank",
        )
    elif found := list(preflight.job_blockers(job)):
        yield from found
    elif unknown := set(job.absent).difference(*(rank.protection.adopted for rank in job.ranks)):
        text = f"no process reports yet that it computes the batches of {_named(sorted(unknown))}"
        yield fatal("not-now", f"{text}: plan again")


def _wanted(request: Request, job: Job) -> list[int]:
    """Return the ranks to bring back. The busiest adopter sets the job's pace, so it is relieved first."""
    loads = {rank: load for adopter in job.ranks for load, rank in enumerate(adopter.protection.adopted)}
    return sorted((r for r in job.absent if request.rank in (-1, r)), key=lambda rank: (-loads[rank], rank))


def _adopter(rank: int, job: Job) -> Rank:
    return next(adopter for adopter in job.ranks if rank in adopter.protection.adopted)


def _last_process(stand_in: Rank, job: Job, nodes: Mapping[str, Node], policy: Policy) -> Rank | None:
    """Return the rank's dead process, if its node can be asked how it was started."""
    found = [
        r for node in nodes.values() for r in ranks_of(node) if (r.job, r.rank) == (job.name, stand_in.rank)
    ]
    last = max(found, key=lambda rank: (rank.t_step_unix_s, rank.epoch), default=None)
    if last is None or last.state != "lost" or last.epoch >= job.epoch:
        return None
    foreign = last.owner and last.owner.is_stranger_to(stand_in.owner)
    return None if foreign or any(preflight.node_blockers(nodes[last.node], job.name, policy)) else last


def _move(rank: Rank, job: Job, spare: Spare, nodes: Mapping[str, Node]) -> Move:
    return Move(
        rank=rank.rank,
        source=replace(member_of("source", rank.rank, _adopter(rank.rank, job), nodes), shares=[]),
        target=member_of("target", rank.rank, spare, nodes),
        origin=rank.node,
        origin_url=nodes[rank.node].url,
        dead=True,
        gpus=rank.gpus,
        allocation=rank.seat.allocation,
    )


def _summed_differently() -> Blocker:
    text = (
        "the global batch and the schedule stay the same, but the order of summation changes as it did when"
        " the job shrank, so losses differ in their last bits"
    )
    return Blocker(code=GROWN, text=text, fatal=False)


def _notes(job: Job, moves: Sequence[Move], absent: Sequence[int]) -> Iterator[str]:
    for move in moves:
        yield (
            f"rank {move.rank} continues at its own loader position and random state; all other state, also"
            f" buffers and registered objects, is copied from rank {_adopter(move.rank, job).rank}, which"
            " has computed its batches"
        )
    if absent:
        yield (
            f"{job.name} still runs without {_named(absent)}: with more spares parked, run"
            f" `gridctl grow {job.name}` again"
        )


def _named(ranks: Sequence[int]) -> str:
    return f"rank{'s' if len(ranks) > 1 else ''} {', '.join(map(str, ranks))}"
