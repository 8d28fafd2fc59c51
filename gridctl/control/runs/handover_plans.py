"""Build the plans that move live state: query the sessions, then call the pure runbook."""

import asyncio
from collections.abc import Mapping

import msgspec

from gridagent.wire import LaunchSpec, PodRef
from gridagent.wire.protection import SLOT
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.assess.rehearsal import plan_notes
from gridctl.assess.spares import Candidate
from gridctl.control.fleet.files import HomeFiles
from gridctl.control.runs.loans import check_lent
from gridctl.control.runs.plan_inputs import Builder, Inputs, concerned, describe, snapshot_copies
from gridctl.control.runs.snapshot_keys import check_releasable
from gridctl.detect.job.replicas import incident_for
from gridctl.errors import ConfigError, Refused
from gridctl.journal.state import JournalState
from gridctl.model.cluster.kubernetes import KubeJob, KubePod
from gridctl.model.fleet import Job
from gridctl.model.plans import Move, Plan, Request
from gridctl.model.recovery.proofs import SILENT_CORRUPTION
from gridctl.model.recovery.rehearsals import Combination
from gridctl.model.runbooks import GROW, PROVE, RUNBOOKS
from gridctl.ports.agents import AgentRefused, Agents
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.ports.kubernetes.errors import KubeRefused, KubeUnreachable
from gridctl.runbook import tenant_domain
from gridctl.runbook.drains.proposals import adapt_to_drain
from gridctl.runbook.engine import gates
from gridctl.runbook.quorum import plan as rejoin_plan
from gridctl.runbook.quorum import selection as rejoin
from gridctl.runbook.swap import proving
from gridctl.runbook.swap.growing import launch_doubts, resolve_growth, select_growth
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.pods import eviction_failure, job_notes
from gridctl.runbook.swap.preflight import fatal
from gridctl.runbook.swap.selection import Selection, refuse_if_fatal, resolve_request, select
from gridctl.runbook.swap.sources import StoredSnapshots

_PLANS_READ = 8
_UNKNOWN = "it is unknown whether the Job survives the eviction of a pod that its ranks have left"


async def plan_rejoin(inputs: Inputs, request: Request, job: Job) -> Plan:
    """Give replicas of a job with quorum steps to spares."""
    fleet, nodes, incidents = inputs.fleet, inputs.nodes, inputs.fleet.state.incidents
    candidates = inputs.candidates(concerned(request, nodes) & nodes.keys())
    claims = fleet.state.claims(fleet.clock.unix_s())
    selection = rejoin.select(request, job, nodes, fleet.policy, claims, candidates)
    check_lent(job.name, selection.spares, preview=inputs.preview)
    # Only a plan that vacates the node may close the incident of a fault there.
    fault = None if request.traits.dead_only else incidents.open_for(request.node, job.name)
    known = fault or incident_for(job, (move.rank for move in selection.moves), incidents.open())
    incident = request.incident or (known.id if known else fleet.state.new_id("i"))
    plan = rejoin_plan.build(
        selection,
        await describe(fleet, selection.chair),
        [await _launch(fleet.agents, selection, move) for move in selection.moves],
        nodes,
        fleet.policy,
        ids=(fleet.state.new_id("p"), fleet.state.new_id("h", 6), incident),
        now_unix_s=fleet.clock.unix_s(),
        warnings=await check_pods(fleet.files, fleet.kubernetes, selection),
    )
    return gates.with_digest(adapt_to_drain(plan, incidents.get(incident)))


async def plan_grow(inputs: Inputs, request: Request) -> Plan:
    """Bring the absent ranks of a shrunken job back."""
    return await _plan_handover(inputs, resolve_growth(request, inputs.nodes)[0], None)


async def plan_proof(inputs: Inputs, request: Request) -> Plan:
    """Have a spare compute some steps of one rank."""
    fleet, nodes = inputs.fleet, inputs.nodes
    known = _candidates(inputs, resolve_request(request, nodes)[0].node)
    selections = proving.select_for_proof(
        request, nodes, fleet.policy, fleet.state.claims(fleet.clock.unix_s()), known
    )
    check_lent(selections[0].job.name, (one.spares[0] for one in selections), preview=inputs.preview)
    (move,) = selections[0].moves
    return proving.build(
        selections,
        await describe(fleet, move.source),
        await _launch(fleet.agents, selections[0], move),
        nodes,
        fleet.policy,
        ids=(
            fleet.state.new_id("p"),
            fleet.state.new_id("h", 6),
            request.incident or fleet.state.new_id("i"),
        ),
        now_unix_s=fleet.clock.unix_s(),
    )


def _candidates(inputs: Inputs, left: str) -> Mapping[str, Candidate]:
    return inputs.candidates(
        {left, *(name for name, n in inputs.nodes.items() if n.status and n.status.spares)}
    )


async def plan_handover(inputs: Inputs, request: Request) -> Plan:
    """Plan from live state, and list slots and snapshots only if the job must go back."""
    fleet, nodes = inputs.fleet, inputs.nodes
    try:
        return await _plan_handover(inputs, request, None)
    except Refused as error:
        if error.code != "state-lost":
            raise
    job = resolve_request(request, nodes)[1]
    if why := tenant_domain.why_no_rollback(fleet.tenancy.tenants, job):
        raise Refused("other-tenant", why)
    copies = []
    if order := job.slot_order:
        slots = job.state == "standing" and not have_slots_failed(fleet.state, job)
        copies = await snapshot_copies(fleet.ops, job, order.series, nodes, slots=slots)
    last = fleet.steps.before(job.name, (rank.rank for rank in job.ranks), job.epoch + 1, 1)
    streamed_steps = {rank: entries[-1].step for rank, entries in last.items() if entries}
    forgotten = frozenset(missed.session for rank in job.ranks for missed in nodes[rank.node].missed)
    stored = StoredSnapshots(copies, streamed_steps, _former_nodes(fleet.state, job), forgotten)
    return await _plan_handover(inputs, request, stored)


def _former_nodes(state: JournalState, job: Job) -> dict[tuple[int, int], str]:
    """See `StoredSnapshots`. The newest plan counts, since an earlier job may have had the same name."""
    runs = state.runs_of(job.name)
    plans = [state.plan(run.plan.id) for run in runs if run.plan.moves_job][-_PLANS_READ:]
    return {(plan.epoch_from, move.rank): move.origin for plan in plans for move in plan.moves}


def have_slots_failed(state: JournalState, job: Job) -> bool:
    """Return whether a run has tried the slots of this stall. Only loading them shows some of their flaws."""
    stall = (run for run in state.runs_of(job.name) if run.plan.epoch_from == job.epoch and run.ended)
    snapshots = (state.plan(run.plan.id).back_to for run in stall if run.state != "done")
    series = job.slot_order.series if job.slot_order else ""
    return any(one and (one.tier, one.series) == (SLOT, series) for one in snapshots)


async def _plan_handover(inputs: Inputs, request: Request, snapshots: StoredSnapshots | None) -> Plan:
    fleet, nodes = inputs.fleet, inputs.nodes
    left = request.node if request.node in nodes else resolve_request(request, nodes)[0].node
    known_nodes = _candidates(inputs, left)
    grows, claims = request.traits.grows, fleet.state.claims(fleet.clock.unix_s())
    if grows:
        selection = select_growth(request, nodes, fleet.policy, claims, known_nodes)
    else:
        selection = select(request, nodes, fleet.policy, claims, snapshots, known_nodes)
    node, job = selection.request.node, selection.job.name
    check_lent(job, selection.spares, preview=inputs.preview)
    is_corrupt = any(found.kind == SILENT_CORRUPTION for found in inputs.monitor.findings(node))
    last = fleet.state.proofs.newest(selection.job)
    selection = proving.with_shadow_steps(selection, nodes, fleet.policy, last, is_corrupt=is_corrupt)
    # A successful run closes its incident, so attach only a plan that fixes the incident's cause.
    fixes = request.traits.cutover and (selection.moves or request.shrink)
    known = fleet.state.incidents.open_for(node, job) if fixes and not grows else None
    incident = request.incident or (known.id if known else fleet.state.new_id("i"))
    pod_notes = await check_pods(fleet.files, fleet.kubernetes, selection)
    reports = await asyncio.gather(*(describe(fleet, speaker) for speaker in selection.reporters))
    launches = [await _launch(fleet.agents, selection, move) for move in selection.to_parked]
    doubts = await _launch_doubts(fleet.agents, selection, launches) if grows else []
    plan = build(
        selection,
        reports,
        launches,
        nodes,
        fleet.policy,
        ids=(fleet.state.new_id("p"), fleet.state.new_id("h", 6), incident),
        now_unix_s=fleet.clock.unix_s(),
        outcomes=fleet.state.transfer_outcomes(),
        paths=[
            path
            for name in {end.node for move in selection.moves for end in (move.source, move.target)}
            for path in fleet.paths.paths_of(name, nodes, fleet.policy, fleet.clock.unix_s())
        ],
        forecasts=inputs.assessor.forecasts({node, *(move.target.node for move in selection.moves[:1])}),
        warnings=[*inputs.monitor.warnings(job), *pod_notes, *doubts],
        allocations=fleet.allocations,
    )
    check_releasable(fleet.home, selection.job, plan)
    plan = adapt_to_drain(plan, fleet.state.incidents.get(incident))
    statuses = filter(None, (nodes[name].status for name in sorted(plan.nodes)))
    used = [Combination.from_facts(reports[0].facts, status.driver) for status in statuses]
    notes = [] if is_rehearsal(job) else plan_notes(used, fleet.state.rehearsals.values())
    return gates.with_digest(msgspec.structs.replace(plan, notes=[*plan.notes, *notes]))


async def _launch(agents: Agents, selection: Selection, move: Move) -> LaunchSpec:
    """Return a rank's launch spec; for a dead rank whose node no longer has it, its donor's.

    Raises `AgentRefused` or `AgentUnreachable`.
    """
    job = selection.job.name
    silent = selection.request.assume_dead and move.origin == selection.request.node
    silent |= bool(selection.job.quorum) and selection.rank(move).state == "unknown"
    if selection.rank(move).session and not silent:  # a stand-in for an absent rank has no session
        try:
            return await agents.launch(move.origin_url, job, move.rank)
        except AgentRefused as error:
            if error.code != "not-found" or not move.dead:
                raise
    donor = selection.donor(move)
    return await agents.launch(donor.url, job, donor.rank)


async def _launch_doubts(agents: Agents, selection: Selection, launches: list[LaunchSpec]) -> list[str]:
    """Compare how absent ranks were started with how their adopters were. Raises like `_launch`."""
    doubts: list[str] = []
    for move, own in zip(selection.moves, launches, strict=True):
        adopter = selection.donor(move)
        doubts += launch_doubts(move, own, await agents.launch(adopter.url, own.job, adopter.rank))
    return doubts


BUILDERS: dict[str, Builder] = {
    **{name: plan_handover for name, traits in RUNBOOKS.items() if traits.takes_spares},
    GROW: plan_grow,
    PROVE: plan_proof,
}


async def check_pods(files: HomeFiles, kubernetes: Cluster, selection: Selection) -> list[str]:
    """Return the plan's notes. Raises `Refused` if emptying the node would fail the Job.

    The swap itself ends no pod. So it does not depend on the API server, and a stalled job does not wait
    for it.
    """
    left = next(filter(None, (selection.rank(move).seat.pod for move in selection.moves)), None)
    if left is None or selection.standing or not selection.traits.vacates:
        return []
    if files.config.kubernetes is None:
        return [f"{_UNKNOWN}: add [kubernetes] to fleet.toml"]
    try:
        job, pods = await _read(kubernetes, left, selection.request.node)
    except (ConfigError, KubeRefused, KubeUnreachable) as error:
        return [f"{_UNKNOWN}: {error}"]
    if job is None:
        return [f"{_UNKNOWN}: Kubernetes has no Job with the pod {left.namespace}/{left.name}"]
    if why := eviction_failure(job, pods):
        refuse_if_fatal([fatal("launcher", why)])
    return list(job_notes(job))


async def _read(cluster: Cluster, left: PodRef, node: str) -> tuple[KubeJob | None, list[KubePod]]:
    """Return the pod's Job, as just patched perhaps, and all its pods on the node: a drain evicts each."""
    pod = await cluster.client.pod(left.namespace, left.name)
    if pod is None or pod.uid != left.uid or pod.owner is None:
        return None, []
    job = await cluster.client.job(pod.namespace, pod.owner.name)
    siblings = cluster.pods_by_owner().get(pod.owner.uid, [])
    pods = [pod, *(other for other in siblings if other.node == node and other.uid != pod.uid)]
    return (job if job and job.uid == pod.owner.uid else None), pods
