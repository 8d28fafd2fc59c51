"""Select the replicas that leave a quorum job and their spares, or say why a request does not fit it."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from gridagent.wire import Blocker
from gridagent.wire.quorum import QUORUM_STEPS
from gridctl.assess.spares import Candidate
from gridctl.errors import Refused
from gridctl.model.fleet import ACTIVE_STATES, Job, Node, Rank, join_names
from gridctl.model.plans import Move, Request
from gridctl.model.policy import Policy
from gridctl.model.recovery.quorum import Quorum, name_replicas
from gridctl.model.runbooks import CHECKPOINT_NOW, GROW, ROLLBACK
from gridctl.runbook import tenant_domain
from gridctl.runbook.engine.claims import Claims
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.launchers import launcher_blockers, launcher_notes
from gridctl.runbook.swap.preflight import fatal
from gridctl.runbook.swap.selection import (
    Selection,
    choose_spares,
    member_of,
    refuse_if_fatal,
    resolve_request,
    status_of,
)
from gridctl.runbook.swap.spares import NO_CLAIMS

_REPLACE = "`gridctl fix {job}` replaces a replica that is left out"
_SAVE = "its replicas share no step boundary. Save from the script, and report that with session.saved()"
_NO_STANDBY = "it has no standbys, since it trains on after a death. Park a spare with `gridagent park`"
#: Runbook -> why a quorum job has no use for it, and what to do.
_INSTEAD = {
    "standby-add": _NO_STANDBY,
    "standby-drop": _NO_STANDBY,
    "prove": "its steps depend on timing, so no spare can repeat them",
    "replicate": f"it has no snapshots, since {_SAVE}",
    "checkpoint": f"gridctl cannot checkpoint it, since {_SAVE}",
    CHECKPOINT_NOW: f"gridctl cannot checkpoint it, since {_SAVE}",
    ROLLBACK: "it has no snapshots to roll back to. Restart it from the script's own checkpoint",
    "shares": "its steps do not wait for a slow replica. To replace one, use `gridctl swap plan NODE`",
    "fence": f"it leaves a hung replica out by itself. {_REPLACE}",
    GROW: f"it does not shrink. {_REPLACE}",
}


def quorum_job(request: Request, nodes: Mapping[str, Node]) -> Job | None:
    """Return the request's job if that takes quorum steps. Raises `Refused` if the request is unfit."""
    statuses = (node.status for node in nodes.values() if node.status)
    if not request.traits.on_job or not any(r.protection.quorum for s in statuses for r in s.ranks):
        return None
    try:
        job = resolve_request(request, nodes)[1]
    except Refused:
        return None  # its own runbook says why
    if job.quorum and (why := _why_unfit(request, job.quorum)):
        raise Refused(QUORUM_STEPS, f"{job.name} takes quorum steps: {why.replace('{job}', job.name)}")
    return job if job.quorum else None


def _why_unfit(request: Request, quorum: Quorum) -> str:
    if not request.traits.replaces:
        return _INSTEAD.get(request.runbook, f"{request.runbook} needs a synchronous job")
    if quorum.replaying:
        return "it is replaying a record, which needs all its processes. Start the replay again"
    if request.shrink:
        return "it leaves a dead replica out by itself, and cannot go below its quorum. Omit --shrink"
    options = {
        "--from": bool(request.source),
        "--via-standby": request.shadow,
        "--transport": request.transport == "backend",
    }
    given = " and ".join(name for name, is_given in options.items() if is_given)
    return given and f"a new replica gets its state from a live one, over encrypted TCP. Omit {given}"


def select(
    request: Request,
    job: Job,
    nodes: Mapping[str, Node],
    policy: Policy,
    claims: Claims = NO_CLAIMS,
    known: Mapping[str, Candidate] | None = None,
) -> Selection:
    """Choose whole replicas, their spares, and the rank that admits them. Raises `Refused`."""
    assert job.quorum is not None
    quorum = job.quorum
    replicas = _replicas(request, job, quorum)
    leaving = [rank for rank in job.ranks if quorum.replica_of(rank.rank) in replicas]
    staying = [
        rank
        for rank in job.ranks
        if rank.state in ACTIVE_STATES and quorum.replica_of(rank.rank) not in (*replicas, *quorum.left_out)
    ]
    refuse_if_fatal(list(_quorum_blockers(job, quorum, replicas, leaving, staying)))
    source = nodes[request.node or leaving[0].node]
    request = replace(request, node=source.name, job=job.name, assume_dead=not source.reachable)
    blockers = [*tenant_domain.job_blockers(job), *launcher_blockers(request, job, status_of(source))]
    for name in sorted({rank.node for rank in (*staying, *leaving) if rank.state != "unknown"}):
        blockers += preflight.node_blockers(nodes[name], job.name, policy)
    # Only a stalled job may take a node that its scheduler holds, as a dead rank otherwise does.
    wanted = leaving if quorum.stalled else [replace(rank, state="training") for rank in leaving]
    chosen = choose_spares(request, job, wanted, nodes, policy, claims, known or {})
    refuse_if_fatal(blockers := [*blockers, *chosen.blockers])
    donor = min(staying, key=lambda rank: (quorum.replica_of(rank.rank) in quorum.late, rank.rank))
    moves = [
        Move(
            rank=rank.rank,
            source=member_of("source", rank.rank, donor, nodes),
            target=member_of("target", rank.rank, spare, nodes),
            origin=rank.node,
            origin_url=nodes[rank.node].url,
            holder=rank.session if rank.state in ACTIVE_STATES else "",
            dead=True,  # a holder is stopped first
            gpus=rank.gpus,
            allocation=rank.seat.allocation,
        )
        for rank, spare in zip(leaving, chosen.spares, strict=True)
    ]
    survivors = [member_of("survivor", rank.rank, rank, nodes) for rank in staying]
    return Selection(
        request=request,
        job=job,
        moves=moves,
        spares=chosen.spares,
        ranking=chosen.ranking,
        members=[*survivors, *(move.source for move in moves), *(move.target for move in moves)],
        chair=member_of("survivor", donor.rank, donor, nodes),
        blockers=blockers,
        notes=[
            *claims.notes(chosen.spares, job.name),
            *launcher_notes(job, status_of(source)),
            *tenant_domain.spare_notes(job.tenant, chosen.spares, nodes),
        ],
    )


def _replicas(request: Request, job: Job, quorum: Quorum) -> set[int]:
    """Return those on the request's node or, of a whole job, one: there may be spares for no more."""
    recovers = request.runbook.startswith("recover-")
    found = {
        quorum.replica_of(rank.rank)
        for rank in job.ranks
        if request.node in ("", rank.node)
        and request.rank in (-1, rank.rank)
        and (not request.devices or any(f"gpu:{gpu}" in request.devices for gpu in rank.gpus))
        and (not recovers or quorum.leaves_out(rank.rank))
    }
    if not request.node:
        # A hung one last: the rejoin of a dead one may need its vote.
        found = set(sorted(found or quorum.left_out, key=lambda n: (n in quorum.hung, n))[:1])
    if found:
        return found
    where = f" on {' of '.join([*request.devices, request.node])}" if request.node else ""
    if recovers:
        text = f"{job.name} has left out no replica{where}. `gridctl swap plan NODE` replaces one that trains"
        raise Refused("not-now", text)
    raise Refused("nothing-to-move", f"no rank of {job.name} runs{where}")


def _quorum_blockers(
    job: Job, quorum: Quorum, replicas: set[int], leaving: list[Rank], staying: list[Rank]
) -> Iterator[Blocker]:
    what = f"{name_replicas(replicas)} of {job.name}"
    taking_part = [rank for rank in leaving if not quorum.leaves_out(rank.rank)]
    if any(rank.state == "finished" for rank in job.ranks):
        yield fatal("not-now", f"{job.name} is finishing: there is nothing to rejoin")
    if len(leaving) < len(replicas) * quorum.ranks_per_replica:
        text = f"no agent reports where {what} ran: add its node to fleet.toml, or check its agent"
        yield fatal("node-unreachable", text)
    if silent := {rank.node for rank in taking_part if rank.state == "unknown"}:
        text = f"{join_names(silent)} is unreachable, but the others still hear {what}"
        yield fatal("node-unreachable", f"{text}: check the agent (`gridctl doctor`)")
    if taking_part and (why := why_needed(job, replicas)):
        yield fatal("not-now", why)
    voters = quorum.present + len(set(quorum.hung) - replicas)
    if not staying or 2 * voters < quorum.replicas:
        yield fatal(
            "state-lost",
            f"only {voters} of the {quorum.replicas} replicas of {job.name} hear each other, and a"
            " rejoin needs half of them: restore their network, or restart the job from its checkpoint",
        )


def why_needed(job: Job, replicas: set[int]) -> str:
    """Return why these replicas must not be stopped, or ""."""
    assert job.quorum is not None
    quorum = job.quorum
    doubtful = {quorum.replica_of(rank.rank) for rank in job.ranks if rank.state in ("lost", "standing")}
    if (rest := quorum.replicas - len({*replicas, *quorum.left_out, *doubtful})) >= quorum.needed:
        return ""
    if quorum.left_out:
        then = f"first replace {name_replicas(quorum.left_out)} with `gridctl fix {job.name}`"
    elif len(replicas) > 1 and quorum.needed < quorum.replicas:
        then = "move one at a time with `gridctl recover device NODE GPU`"
    else:
        then = "restart it from its checkpoint instead"
    return f"without {name_replicas(replicas)}, {job.name} has {rest} of the {quorum.needed} it needs: {then}"
