"""Select a swap's ranks, spares and coordinator, or report everything that blocks it. Pure."""

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from gridagent.wire import Blocker, Member, NodeStatus
from gridagent.wire.protection import SLOT
from gridctl.assess.spares import Candidate
from gridctl.errors import Refused
from gridctl.model.cluster.topology import Ranked
from gridctl.model.fleet import GIVEN_UP, Job, JobIndex, Node, Rank, Spare, jobs, join_names, ranks_of
from gridctl.model.plans import Move, Request
from gridctl.model.policy import Policy
from gridctl.model.runbooks import EVACUATE_DEVICE, RECOVER_NODE, Runbook, traits_of
from gridctl.runbook import skipping, tenant_domain
from gridctl.runbook.engine.claims import Claims
from gridctl.runbook.swap import preflight, shrinking
from gridctl.runbook.swap.launchers import launcher_blockers, launcher_notes
from gridctl.runbook.swap.preflight import fatal
from gridctl.runbook.swap.sources import (
    StateSources,
    StoredSnapshots,
    choose_snapshot,
    live_buddy,
    must_go_back,
)
from gridctl.runbook.swap.spares import NO_CLAIMS, Chosen, choose, standbys_of

#: States of a rank whose job is running or stalled.
LIVE_STATES = ("training", "standing")


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """The participants of a swap."""

    request: Request
    job: Job
    moves: list[Move]
    spares: list[Spare]
    members: list[Member]
    chair: Member
    blockers: list[Blocker]
    notes: list[str] = []
    way: StateSources = StateSources()
    ranking: list[Ranked] = []
    leaves_domain: bool = False  #: a spare is on another tenant's node
    returning: list[Rank] = []  #: in a grow: the absent ranks' last processes, or stand-ins for them
    proves: bool = False  #: the parked spares compute shadow steps first
    is_proved: bool = False  #: the job's last shadow steps have passed

    @property
    def reporters(self) -> list[Member]:
        """The members whose state is described for the plan: one per move, if there are moves."""
        adopters = [member for member in self.members if member.adopts >= 0]
        return [move.source for move in self.moves] or adopters or [self.chair]

    @property
    def to_parked(self) -> list[Move]:
        """The moves whose targets are not standbys."""
        return [move for move, spare in zip(self.moves, self.spares, strict=True) if not spare.following]

    @property
    def runbook(self) -> str:
        """The runbook's name, derived from what the swap moves."""
        if not self.request.traits.adapts:
            return self.request.runbook
        if any(move.dead for move in self.moves):
            return RECOVER_NODE
        return EVACUATE_DEVICE if self.request.devices else self.request.runbook

    @property
    def traits(self) -> Runbook:
        return traits_of(self.runbook)

    def with_hot_standbys(self) -> "Selection":
        """Return a copy in which the spares follow their ranks as hot standbys before the cutover."""
        members = [replace(m, state_from="shadow") if m.role == "source" else m for m in self.members]
        moves = [replace(move, source=replace(move.source, state_from="shadow")) for move in self.moves]
        return replace(self, members=members, moves=moves)

    @property
    def standing(self) -> bool:
        """Whether the job is stalled in an aborted step, because a rank died or a connection broke."""
        return self.job.state == "standing"

    @property
    def processes(self) -> list[Member]:
        """One member per participating process: omits dead ranks, which a donor represents."""
        dead = {move.rank for move in self.moves if move.dead}
        return [member for member in self.members if not (member.role == "source" and member.rank in dead)]

    def rank(self, move: Move) -> Rank:
        """Return the rank that leaves."""
        return next(rank for rank in self.returning or self.job.ranks if rank.rank == move.rank)

    def donor(self, move: Move) -> Member:
        """Return the donor of a dead rank, as a surviving member with its own rank."""
        return next(m for m in self.members if (m.role, m.session) == ("survivor", move.source.session))


def resolve_request(request: Request, nodes: Mapping[str, Node]) -> tuple[Request, Job]:
    """Fill in the request's missing node or job, and return it with the job. Raises `Refused`."""
    for name in filter(None, (request.node, request.to)):
        if name not in nodes:
            raise Refused(
                "unknown-node", f"the fleet has no node {name}; it has {join_names(nodes) or 'none'}"
            )
    if request.node:
        job = _job(request, nodes[request.node], nodes)
        return replace(request, job=job.name), job
    live = {
        job.name: job for job in jobs(nodes.values()) if any(rank.state in LIVE_STATES for rank in job.ranks)
    }
    if request.job not in live:
        raise Refused("unknown-job", f"no live job {request.job}; live jobs: {join_names(live) or 'none'}")
    job = live[request.job]
    ranks = [rank for rank in job.ranks if request.rank in (-1, rank.rank)]
    if request.rank in job.absent:
        raise Refused("nothing-to-move", f"{job.name} has shrunk, and runs without rank {request.rank}")
    if not ranks:
        raise Refused(
            "nothing-to-move", f"{job.name} has no rank {request.rank}: its world size is {job.world_size}"
        )
    return replace(request, node=min(ranks, key=lambda rank: rank.state in LIVE_STATES).node), job


def select(
    request: Request,
    nodes: Mapping[str, Node],
    policy: Policy,
    claims: Claims = NO_CLAIMS,
    snapshots: StoredSnapshots | None = None,
    known: Mapping[str, Candidate] | None = None,
) -> Selection:
    """Choose ranks, spares and coordinator. Raises `Refused` with all blockers.

    With `snapshots`, all ranks roll back to a snapshot. Without, a swap that needs one raises `state-lost`.
    """
    request = request if request.node in nodes else resolve_request(request, nodes)[0]
    nodes = _assume_dead(request, nodes) if request.assume_dead else nodes
    source = nodes[request.node]
    refuse_if_fatal(
        list(preflight.node_blockers(source, request.job, policy)) + _assume_dead_hint(source, nodes)
    )
    job = resolve_request(request, nodes)[1]
    leaving = _leaving(request, source, job)
    staying = [rank for rank in job.ranks if rank not in leaving]
    chosen = choose_spares(request, job, leaving, nodes, policy, claims, known or {})
    blockers = [*_job_blockers(request, job, staying, nodes, policy), *chosen.blockers]
    refuse_if_fatal(blockers)
    spare_by_rank = dict(zip((rank.rank for rank in leaving), chosen.spares, strict=False))
    dead = [rank for rank in leaving if rank.state in GIVEN_UP]
    way = StateSources()
    if snapshots:
        way = choose_snapshot(request, job, dead, snapshots, spare_by_rank)
    elif must_go_back(request, job):
        raise Refused("state-lost", f"{job.name} needs a slot or a snapshot of every rank")
    moves = [_move(rank, job, spare_by_rank[rank.rank], way, nodes) for rank in leaving if spare_by_rank]
    survivors = [member_of("survivor", rank.rank, rank, nodes) for rank in staying]
    if way.back:
        blockers += skipping.blockers(request, job, way.snapshot.step)
    if request.shrink:
        survivors = shrinking.with_shares(job, survivors, staying)
        blockers.append(shrinking.consequences(job, survivors, policy))
    refuse_if_fatal(list(shrinking.lost_shares(job, [*survivors, *(move.target for move in moves)])))
    members = sorted(survivors + [move.source for move in moves], key=lambda member: member.rank)
    return Selection(
        request=request,
        job=job,
        moves=moves,
        spares=chosen.spares,
        ranking=chosen.ranking,
        members=members + [move.target for move in moves],
        chair=_coordinator(survivors, moves),
        blockers=blockers,
        notes=[
            *claims.notes(chosen.spares, job.name),
            *launcher_notes(job, status_of(source)),
            *skipping.notes(request, job),
            *tenant_domain.spare_notes(job.tenant, chosen.spares, nodes),
        ],
        way=way,
        leaves_domain=any(tenant_domain.is_foreign(job.tenant, nodes[s.node]) for s in chosen.spares),
    )


def _coordinator(survivors: list[Member], moves: list[Move]) -> Member:
    involved = {member.node for move in moves for member in (move.source, move.target)}
    # If its target has the state, a donor sends nothing and, as coordinator, needs no channel to it.
    idle = {move.source.session for move in moves if move.source.state_from}
    return min(survivors, key=lambda m: (m.session not in idle, m.node in involved, m.rank))


def choose_spares(
    request: Request,
    job: Job,
    leaving: list[Rank],
    nodes: Mapping[str, Node],
    policy: Policy,
    claims: Claims,
    known: Mapping[str, Candidate],
) -> Chosen:
    """Return the chosen spares with their differences from the source, or why there are none."""
    if not leaving or request.shrink:
        return Chosen()
    source = nodes[request.node]
    chosen = choose(
        leaving,
        source,
        nodes,
        policy,
        request.to,
        claims,
        allow_same_node=request.traits.same_node,
        known=known,
        tenant=job.tenant,
    )
    if chosen.blockers:
        return Chosen([], [*chosen.blockers, *shrinking.hint(job, policy)])
    split = {(name, gpu) for name, candidate in known.items() for gpu in candidate.place.mig_gpus}
    differ: list[Blocker] = []
    for rank, spare in zip(leaving, chosen.spares, strict=True):
        differ += preflight.spare_blockers(
            status_of(source), len(leaving[0].gpus), spare, nodes[spare.node], policy
        )
        mig = any((process.node, gpu) in split for process in (rank, spare) for gpu in process.gpus)
        differ += preflight.placement_blockers(rank, spare, mig=mig)
    return replace(chosen, blockers=[b for b in differ if not b.fatal or b.code == "spare-size"])


def _job_blockers(
    request: Request, job: Job, staying: list[Rank], nodes: Mapping[str, Node], policy: Policy
) -> Iterator[Blocker]:
    yield from preflight.job_blockers(job)
    if job.why_not_live and not job.sessionless:
        yield fatal("not-possible", f"{job.name} cannot use a spare: {job.why_not_live}")
    if not request.shrink:
        yield from tenant_domain.job_blockers(job)
    for name in sorted({rank.node for rank in job.ranks}):
        yield from preflight.node_blockers(nodes[name], job.name, policy)
    if request.traits.needs_stall and job.state != "standing":
        yield fatal(
            "not-now",
            f"{job.name} is not stalled. Use `gridctl swap NODE` to move training ranks, or `gridctl"
            f" fix {job.name}` if it hangs",
        )
    if not staying:
        yield fatal(
            "no-survivor",
            f"all ranks of {job.name} would leave {request.node}: at least one must stay as coordinator;"
            " evacuate single devices instead",
        )
    yield from launcher_blockers(request, job, status_of(nodes[request.node]))
    if request.shrink and not any(rank.state == "lost" for rank in job.ranks):
        yield fatal("not-now", f"no rank of {job.name} has died: omit --shrink")
    if request.shrink:
        yield from shrinking.blockers(job, staying, policy)
    if request.traits.borrows and job.state != "training":
        yield fatal("not-now", f"{job.name} is not training: a proof needs its steps")
    if request.traits.adds_standby:
        if job.state != "training" or not job.attempts:
            yield fatal(
                "not-possible",
                f"a standby needs a job that trains within session.attempt(): {job.name} does not",
            )
        if has := standbys_of(job.ranks, nodes).get(request.rank):
            yield fatal("not-now", f"rank {request.rank} of {job.name} has a standby on {has.node}")


def _assume_dead(request: Request, nodes: Mapping[str, Node]) -> Mapping[str, Node]:
    """Return the nodes with all ranks on the request's node marked lost. Raises `Refused`.

    Safe while the job is stalled: the other ranks have dropped their generation's process groups, no step of
    it can finish without them, and the next generation excludes processes that are not in the handover
    (`train/handover/recovery.py`).
    """
    source = nodes[request.node]
    if source.reachable or source.status is None:
        why = (
            "is reachable"
            if source.reachable
            else "has not reported to this controller yet: what ran on it is unknown"
        )
        raise Refused("bad-request", f"{source.name} {why}; --assume-dead is for nodes that stop responding")
    if not _jobs_stalled_on(source, nodes):
        raise Refused(
            "not-now",
            f"no job is stalled waiting for a rank on {source.name}: ranks on an unreachable node are not"
            " assumed dead while the other ranks are, or may be, training",
        )
    ranks = [replace(r, state="lost") for r in (*source.status.ranks, *source.missed)]
    status = replace(source.status, ranks=ranks, spares=[])
    dead = replace(source, reachable=True, skew_s=0.0, status=status, missed=[])
    return {**nodes, source.name: dead}


def _jobs_stalled_on(source: Node, nodes: Mapping[str, Node]) -> list[str]:
    """Return the stalled jobs that are known to have a rank on the node."""
    standing = [job for job in jobs(nodes.values()) if job.state == "standing"]
    return [job.name for job in standing if any(rank.node == source.name for rank in job.ranks)]


def _assume_dead_hint(source: Node, nodes: Mapping[str, Node]) -> list[Blocker]:
    """Return a blocker that suggests --assume-dead if a job is stalled on this unreachable node."""
    if source.reachable or not (stalled := _jobs_stalled_on(source, nodes)):
        return []
    text = f"stalled meanwhile: {', '.join(stalled)}. If you know that {source.name} is dead, run"
    how = f"`gridctl fix {stalled[0]}`, or plan with --assume-dead; both list the risks"
    return [fatal("job-stands", f"{text} {how}")]


def _job(request: Request, source: Node, nodes: Mapping[str, Node]) -> Job:
    found = {job.name: job for job in JobIndex(nodes.values()).on(source)}
    here = {r.job for r in ranks_of(source) if r.job in found and r.state != "finished"}
    # A job with only dead ranks left is over, whatever else is remembered of it.
    live = sorted(
        name for name in here if any(r.state in (*LIVE_STATES, "unknown") for r in found[name].ranks)
    )
    if request.job and request.job not in live:
        raise Refused(
            "unknown-job",
            f"job {request.job} has no live rank on {source.name}; jobs there: {', '.join(live) or 'none'}",
        )
    # On a silent node the ranks of long-gone jobs are unknown too.
    live = [name for name in live if any(r.state in LIVE_STATES for r in found[name].ranks)] or live
    if not request.job and len(live) > 1:
        raise Refused(
            "bad-request",
            f"ranks of several jobs run on {source.name}: choose one (--job {' or '.join(live)})",
        )
    if not live:
        raise Refused("nothing-to-move", f"no live rank runs on {source.name}: there is nothing to swap")
    name = request.job or live[0]
    return found[name]


def _leaving(request: Request, source: Node, job: Job) -> list[Rank]:
    if request.traits.dead_only:
        return [rank for rank in job.ranks if rank.state in GIVEN_UP]
    here = [rank for rank in job.ranks if rank.node == source.name and request.rank in (-1, rank.rank)]
    if job.state == "standing":
        return _ranks_to_replace(source, job)
    if request.devices:
        here = [rank for rank in here if any(f"gpu:{gpu}" in request.devices for gpu in rank.gpus)]
    if not here:
        what = f" on {', '.join(request.devices)}" if request.devices else ""
        raise Refused("nothing-to-move", f"no live rank of {job.name} runs on {source.name}{what}")
    return here


def _ranks_to_replace(source: Node, job: Job) -> list[Rank]:
    """Return the ranks to replace in a stalled job: all dead ones, since each needs a new process.

    If none has died, a connection broke; then return the ranks on the source node.
    """
    dead = [rank for rank in job.ranks if rank.state in GIVEN_UP]
    if dead and not any(rank.node == source.name for rank in dead):
        where = ", ".join(f"rank {rank.rank} on {rank.node}" for rank in dead)
        raise Refused(
            "job-stands",
            f"{job.name} is stalled at step {job.step} because a process died ({where}): replace it first"
            f" with `gridctl fix {job.name}`",
        )
    return dead or [rank for rank in job.ranks if rank.node == source.name]


def _move(rank: Rank, job: Job, spare: Spare, way: StateSources, nodes: Mapping[str, Node]) -> Move:
    reporter = rank
    if rank.state in GIVEN_UP:  # any survivor can represent the rank, but its buddy knows how it started
        reporter = live_buddy(rank, job) or next(r for r in job.ranks if r.state == "standing")
    state_from = "shadow" if spare.following else ""
    if way.back and not (spare.following and way.snapshot.tier == SLOT):
        state_from = "snapshot"
    return Move(
        rank=rank.rank,
        source=replace(member_of("source", rank.rank, reporter, nodes), state_from=state_from),
        target=replace(member_of("target", rank.rank, spare, nodes), shares=rank.protection.adopted),
        origin=rank.node,
        origin_url=nodes[rank.node].url,
        holder="" if rank.state == "lost" else rank.session,
        dead=reporter is not rank,
        gpus=rank.gpus,
        allocation=rank.seat.allocation,
    )


def member_of(role: str, rank: int, holder: Rank | Spare, nodes: Mapping[str, Node]) -> Member:
    """Return a rank's or spare's process as a plan member."""
    shares = holder.protection.adopted if role == "survivor" and isinstance(holder, Rank) else []
    url = nodes[holder.node].url
    return Member(role=role, rank=rank, node=holder.node, url=url, session=holder.session, shares=shares)


def members_of(job: Job, nodes: Mapping[str, Node]) -> list[Member]:
    """Return all ranks of a job as survivors, for a plan that moves none."""
    return [member_of("survivor", rank.rank, rank, nodes) for rank in job.ranks]


def status_of(node: Node) -> NodeStatus:
    """Return the status of a node that the preflight found reachable."""
    assert node.status is not None
    return node.status


def refuse_if_fatal(blockers: list[Blocker]) -> None:
    """If any blocker is fatal, raise `Refused` with the first one's code and all blockers."""
    for blocker in blockers:
        if blocker.fatal:
            raise Refused(blocker.code, blocker.text, tuple(blockers))
