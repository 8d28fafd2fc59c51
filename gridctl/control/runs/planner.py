"""Make plans: query the sessions that would move, then have the runbook build the plan."""

import asyncio
import secrets
import time
from collections.abc import Collection, Mapping

import msgspec

from gridagent.wire import (
    UNREGISTERED_CONTROL,
    Checkpointing,
    LaunchSpec,
    Member,
    OpRequest,
    OpStatus,
    SessionReport,
    Snapshot,
)
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.assess.rehearsal import plan_notes
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.risk import Assessor
from gridctl.control.runs import admission
from gridctl.control.runs.placement import Candidates
from gridctl.control.runs.pod_check import check_pods
from gridctl.control.runs.snapshot_keys import check_releasable
from gridctl.control.runs.survey import concerned, survey_for
from gridctl.detect.job.replicas import incident_for
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import Move, Plan, Request
from gridctl.model.rehearsals import Combination
from gridctl.model.runbooks import GROW, HANDOVER_RUNBOOKS, RUNBOOKS
from gridctl.model.runs import Incident
from gridctl.ports.agents import AgentError, AgentRefused, AgentUnreachable
from gridctl.runbook import (
    attestation,
    checkpointing,
    degrade,
    fence,
    replication,
    reset,
    standby,
    tenant_domain,
)
from gridctl.runbook.drains.proposals import adapt_to_drain
from gridctl.runbook.engine import gates
from gridctl.runbook.job_command import JobCommand
from gridctl.runbook.quorum import plan as rejoin_plan
from gridctl.runbook.quorum import selection as rejoin
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.growing import launch_doubts, resolve_growth, select_growth
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import Selection, members_of, refuse_if_fatal, resolve_request, select
from gridctl.runbook.swap.sources import Copy, StoredSnapshots
from gridctl.trust.escrow import Escrow

DESCRIBE_S = 15.0


class Planner:
    """Makes a plan for any runbook."""

    def __init__(
        self, fleet: FleetState, monitor: IncidentMonitor, assessor: Assessor, candidates: Candidates
    ) -> None:
        self._fleet, self._monitor, self._assessor, self._candidates = fleet, monitor, assessor, candidates

    async def plan(
        self, request: Request, poll_only: set[str] | None = None, without: Collection[str] = ()
    ) -> Plan:
        """Return a digested plan, journaled with its incident. Raises `Refused` without writing anything.

        If `poll_only` is given, only those nodes are polled again. No spare on `without` is used.
        """
        plan = await self._build(request, poll_only, preview=False, without=without)
        if is_rehearsal(plan.job):
            stop = f"gridctl rehearse --stop {plan.job.partition('.')[0]}"
            raise Refused("not-now", f"{plan.job} is only a rehearsal; `{stop}` frees its nodes")
        state = self._fleet.state
        if state.incidents.get(plan.incident) is None:
            about = {"kind": "manual", "node": plan.node, "job": plan.job, "title": _title(request, plan)}
            state.append("incident", {"incident": plan.incident, "state": "open", **about})
        # Record the power now: samples are later thinned to hours, and a year takes seconds to read.
        power = {"gpu_power_w": self._fleet.devices.gpu_power_w(plan.nodes)}
        state.append("plan", {"incident": plan.incident, **power, "plan": msgspec.to_builtins(plan)})
        for node in attestation.passed_over(self._fleet.nodes, self._fleet.policy) if plan.moves else ():
            if node.attestation_problem:
                admission.report(state, node.name, node.attestation_problem)
        return plan

    async def plan_rehearsed(self, request: Request) -> Plan:
        """Like `plan`, for a rehearsal's job. The plan has no incident, so nobody is notified."""
        plan = await self._build(request, None, preview=False)
        plan = gates.with_digest(msgspec.structs.replace(plan, incident=""))
        self._fleet.state.append("plan", {"incident": "", "plan": msgspec.to_builtins(plan)})
        return plan

    async def preview(self, request: Request) -> Plan:
        """Return a plan that cannot be applied, and journal only an audit line. Raises `Refused`."""
        plan = await self._build(request, None, preview=True)
        state = self._fleet.state
        if state.incidents.get(plan.incident) is None:
            plan = msgspec.structs.replace(plan, incident="")
        about = {"what": "dry-run", "who": request.who, "id": plan.id, "node": plan.node}
        state.append("audit", {**about, "text": f"previewed: {plan.purpose}"})
        state.keep_preview(plan)
        return plan

    async def _build(
        self, request: Request, poll_only: set[str] | None, *, preview: bool, without: Collection[str] = ()
    ) -> Plan:
        if request.runbook == "reset":
            return await _plan_reset(self._fleet, request)
        if request.runbook not in RUNBOOKS:
            has = f"this version has {', '.join(RUNBOOKS)} and reset"
            raise Refused("bad-request", f"there is no runbook {request.runbook}: {has}")
        if request.incident:
            self._fleet.state.incident(request.incident)
        polled = await (
            survey_for(self._fleet, request) if poll_only is None else self._fleet.poll_now(poll_only)
        )
        nodes = {**self._fleet.nodes, **polled}
        if await self._fleet.tenancy.settle(request.job, request.node):
            nodes = dict(self._fleet.nodes)
        moves = request.runbook in (*HANDOVER_RUNBOOKS, "standby-add")
        if self._fleet.policy.attestation_mode == "require" and (moves or attestation.stores_state(request)):
            await self._fleet.attestor.ensure(concerned(request, nodes) & polled.keys())
            nodes = dict(self._fleet.nodes)
        nodes |= {name: _without_spares(nodes[name]) for name in nodes.keys() & without}
        try:
            if job := rejoin.quorum_job(request, nodes):
                return await self._plan_rejoin(request, job, nodes)
            if request.runbook == GROW:
                return await self._plan_handover(resolve_growth(request, nodes)[0], nodes, None)
            if moves:
                return await self._from_best_source(request, nodes)
            return await _plan_job_command(self._fleet, request, nodes, preview=preview)
        except AgentUnreachable as error:
            raise Refused("node-unreachable", f"{error}: unknown, not failed; nothing was changed") from None
        except AgentRefused as error:
            raise Refused(error.code, error.text) from None

    async def _plan_rejoin(self, request: Request, job: Job, nodes: Mapping[str, Node]) -> Plan:
        fleet, incidents = self._fleet, self._fleet.state.incidents
        candidates = self._candidates(concerned(request, nodes) & nodes.keys())
        claims = fleet.state.claims(time.time())
        selection = rejoin.select(request, job, nodes, fleet.policy, claims, candidates)
        # Only a plan that vacates the node may close the incident of a fault there.
        fault = None if request.runbook == "recover-rank" else incidents.open_for(request.node, job.name)
        known = fault or incident_for(job, (move.rank for move in selection.moves), incidents.open())
        incident = request.incident or (known.id if known else _new_id("i"))
        plan = rejoin_plan.build(
            selection,
            await _describe(fleet, selection.chair),
            [await _launch(fleet, selection, move) for move in selection.moves],
            nodes,
            fleet.policy,
            ids=(_new_id("p"), f"h-{secrets.token_hex(6)}", incident),
            now_unix_s=time.time(),
            warnings=await check_pods(fleet, selection),
        )
        return gates.with_digest(adapt_to_drain(plan, incidents.get(incident)))

    async def _from_best_source(self, request: Request, nodes: Mapping[str, Node]) -> Plan:
        """Plan from live state, and list snapshots only if no live process has the state."""
        try:
            return await self._plan_handover(request, nodes, None)
        except Refused as error:
            if error.code not in ("state-lost", "called-before") or request.shrink:
                raise
            because = error.text
        job = resolve_request(request, nodes)[1]
        if why := tenant_domain.why_no_rollback(self._fleet.tenancy.tenants, job):
            raise Refused("other-tenant", why)
        replication = job.replication
        copies = await _copies(self._fleet, replication.series, nodes) if replication else []
        return await self._plan_handover(request, nodes, StoredSnapshots(copies, because))

    async def _plan_handover(
        self, request: Request, nodes: Mapping[str, Node], snapshots: StoredSnapshots | None
    ) -> Plan:
        left = request.node if request.node in nodes else resolve_request(request, nodes)[0].node
        known_nodes = self._candidates(
            {left, *(name for name, n in nodes.items() if n.status and n.status.spares)}
        )
        grows, claims = request.runbook == GROW, self._fleet.state.claims(time.time())
        if grows:
            selection = select_growth(request, nodes, self._fleet.policy, claims, known_nodes)
        else:
            selection = select(request, nodes, self._fleet.policy, claims, snapshots, known_nodes)
        node, job = selection.request.node, selection.job.name
        # A successful run closes its incident, so attach only a plan that fixes the incident's cause.
        fixes = request.runbook in HANDOVER_RUNBOOKS and (selection.moves or request.shrink)
        known = self._fleet.state.incidents.open_for(node, job) if fixes and not grows else None
        incident = request.incident or (known.id if known else _new_id("i"))
        pod_notes = await check_pods(self._fleet, selection)
        reports = [await _describe(self._fleet, speaker) for speaker in selection.reporters]
        launches = [await _launch(self._fleet, selection, move) for move in selection.to_parked]
        doubts = await _launch_doubts(self._fleet, selection, launches) if grows else []
        plan = build(
            selection,
            reports,
            launches,
            nodes,
            self._fleet.policy,
            ids=(_new_id("p"), f"h-{secrets.token_hex(6)}", incident),
            now_unix_s=time.time(),
            outcomes=self._fleet.state.transfer_outcomes(),
            paths=[
                path
                for name in {end.node for move in selection.moves for end in (move.source, move.target)}
                for path in self._fleet.paths.paths_of(name, nodes, self._fleet.policy, time.time())
            ],
            forecasts=self._assessor.forecasts({node, *(move.target.node for move in selection.moves[:1])}),
            warnings=[*self._monitor.warnings(job), *pod_notes, *doubts],
        )
        check_releasable(self._fleet, selection.job, plan)
        plan = adapt_to_drain(plan, self._fleet.state.incidents.get(incident))
        statuses = filter(None, (nodes[name].status for name in sorted(plan.nodes)))
        used = [Combination.from_facts(reports[0].facts, status.driver) for status in statuses]
        notes = [] if is_rehearsal(job) else plan_notes(used, self._fleet.state.rehearsals.values())
        return gates.with_digest(msgspec.structs.replace(plan, notes=[*plan.notes, *notes]))


def _without_spares(node: Node) -> Node:
    status = node.status and msgspec.structs.replace(node.status, spares=[])
    return msgspec.structs.replace(node, status=status)


def _title(request: Request, plan: Plan) -> str:
    """Return the title of the incident that a plan opens."""
    devices = ", ".join(plan.devices)
    if request.runbook == "reset":
        goal = f"a reset of {devices} on {plan.node}" if devices else "a reboot"
    elif plan.requested_runbook == "hot-swap":
        goal = f"a swap of {plan.job} off {f'{devices} of ' if devices else ''}{plan.node}"
    else:
        goal = f"a plan: {plan.purpose}"
    return f"{request.who or 'an unknown user'} requested {goal}"


async def _plan_job_command(
    fleet: FleetState, request: Request, nodes: Mapping[str, Node], *, preview: bool
) -> Plan:
    if request.runbook == "standby-drop":
        job_command = standby.drop(request, nodes)
        request = msgspec.structs.replace(request, node=job_command.members[0].node)
    elif request.runbook == "power-cap":
        if (node := nodes.get(request.node)) is None:
            raise Refused(
                "unknown-node", f"the fleet has no node {request.node!r}; `gridctl nodes` lists them"
            )
        refuse_if_fatal(list(preflight.node_blockers(node, "", fleet.policy)))
        job_command = degrade.power_cap(request, node, fleet.devices.samples_for(node.name))
    elif request.runbook == "shares":
        request, job = resolve_request(request, nodes)
        refuse_if_fatal(list(preflight.job_blockers(job)))
        if job.absent:
            raise Refused("shrunk", f"{job.name} has shrunk: its micro-batches cannot be split unevenly")
        members = members_of(job, nodes)
        peer = max(
            job.ranks,
            key=lambda r: (r.rank != request.rank, r.protection.portion, r.node != request.node),
        )
        reports = [await _describe(fleet, members[rank]) for rank in (request.rank, peer.rank)]
        job_command = degrade.shares(request, members, *reports)
    elif request.runbook == "fence":
        request, job = resolve_request(request, nodes)
        job_command = fence.build(request, job, nodes)
    else:
        request, job = resolve_request(request, nodes)
        begins = request.cadence.memory_steps or request.schedule.every_steps or request.schedule.every_s
        if job.state != "training" or (job.shrunk_for_good and begins):
            state = "shrunk" if job.shrunk_for_good else job.state
            raise Refused("not-now", f"{job.name} is {state}: all its ranks must be training")
        if begins or request.runbook == "checkpoint":
            refuse_if_fatal(list(tenant_domain.job_blockers(job)))
        report = await _describe(fleet, members_of(job, nodes)[0])
        # A checkpoint restarts all ranks, so their own counters agree; and a snapshot is better than none.
        refuse_if_fatal([b for b in report.blockers if begins and b.code != UNREGISTERED_CONTROL])
        if request.runbook == "checkpoint":
            job_command = _checkpointing(fleet, request, job, nodes, report, preview=preview)
        else:
            key = _public_key(Escrow(fleet.home.trust, job.tenant), preview=preview) if begins else ""
            job_command = replication.build(job, request.cadence, nodes, report, secrets.token_hex(8), key)
        if attestation.stores_state(request):
            names = sorted({member.node for member in job_command.members})
            refuse_if_fatal(list(attestation.blockers((nodes[name] for name in names), fleet.policy)))
            key = _public_key(Escrow(fleet.home.trust, job.tenant), preview=preview)
            first = attestation.of_keepers(job.name, job_command.members, key, nodes, fleet.policy)
            job_command = msgspec.structs.replace(job_command, steps=[*first, *job_command.steps])
    return job_command.plan(request, nodes, fleet.policy, (_new_id("p"), _new_id("i")), time.time())


def _checkpointing(
    fleet: FleetState,
    request: Request,
    job: Job,
    nodes: Mapping[str, Node],
    report: SessionReport,
    *,
    preview: bool,
) -> JobCommand:
    escrow = Escrow(fleet.home.trust, job.tenant)
    key = _public_key(escrow, preview=preview)
    wanted = Checkpointing(secrets.token_hex(8), job.tenant, key, request.schedule, hash=report.quick_hash)
    # Another home starts its own series, or it would remove checkpoints that the first has pinned.
    if (before := job.checkpointing) and before.escrow in escrow.generations:
        wanted = msgspec.structs.replace(
            wanted, series=before.series, rewinds=before.rewinds, hash=before.hash
        )
    return checkpointing.build(job, wanted, nodes, report, str(escrow.path))


def _public_key(escrow: Escrow, *, preview: bool) -> str:
    """Return the tenant's key. The first is created by its first real plan."""
    return "0" * 64 if preview and not escrow.generations else escrow.public()


def _new_id(prefix: str) -> str:
    return f"{prefix}-{secrets.token_hex(4)}"


async def _plan_reset(fleet: FleetState, request: Request) -> Plan:
    """Plan a GPU reset, or a reboot if no GPU is named. Raises `Refused` without writing anything."""
    incidents, now_unix_s = fleet.state.incidents, time.time()
    gates.check_no_other_run(request.node, "", fleet.state.all_runs())
    nodes = await survey_for(fleet, request)
    if request.incident:
        incident = fleet.state.incident(request.incident)
        if incident.node != request.node:
            raise Refused(
                "bad-request", f"incident {incident.id} is about {incident.node or 'several nodes'}"
            )
        if incident.state == "closed":
            text = f"incident {incident.id} is closed and its evidence is out of date: omit --incident"
            raise Refused("bad-request", text)
    else:
        known = incidents.open_on(request.node) or incidents.open_for(request.node, "")
        incident = known or Incident(
            id=_new_id("i"),
            kind="manual",
            state="open",
            title="",
            node=request.node,
            opened_unix_s=now_unix_s,
        )
    plan = reset.build(
        request,
        nodes,
        fleet.devices.samples_for(request.node),
        incident,
        fleet.policy,
        plan_id=_new_id("p"),
        now_unix_s=now_unix_s,
    )
    gates.check_nodes(plan, fleet.state.claims(now_unix_s))
    return plan


async def _launch(fleet: FleetState, selection: Selection, move: Move) -> LaunchSpec:
    """Return a rank's launch spec; for a dead rank whose node no longer has it, the donor replica's.

    Raises `AgentRefused` or `AgentUnreachable`.
    """
    job = selection.job.name
    silent = selection.request.assume_dead and move.origin == selection.request.node
    silent |= bool(selection.job.quorum) and selection.rank(move).state == "unknown"
    if selection.rank(move).session and not silent:  # a stand-in for an absent rank has no session
        try:
            return await fleet.agents.launch(move.origin_url, job, move.rank)
        except AgentRefused as error:
            if error.code != "not-found" or not move.dead:
                raise
    donor = selection.donor(move)
    return await fleet.agents.launch(donor.url, job, donor.rank)


async def _launch_doubts(fleet: FleetState, selection: Selection, launches: list[LaunchSpec]) -> list[str]:
    """Compare how absent ranks were started with how their adopters were. Raises like `_launch`."""
    doubts: list[str] = []
    for move, own in zip(selection.moves, launches, strict=True):
        adopter = selection.donor(move)
        doubts += launch_doubts(move, own, await fleet.agents.launch(adopter.url, own.job, adopter.rank))
    return doubts


async def _copies(fleet: FleetState, series: str, nodes: Mapping[str, Node]) -> list[Copy]:
    """Return the snapshots of a series on the nodes that answer."""

    async def copies_on(node: Node) -> list[Copy]:
        try:
            status = await _query(fleet, node.url, "snapshot.list", {"series": series})
            return [Copy(node.name, snapshot) for snapshot in msgspec.convert(status.value, list[Snapshot])]
        except (AgentError, msgspec.ValidationError):
            return []

    holders = [
        node for node in nodes.values() if node.reachable and node.status and series in node.status.series
    ]
    return [copy for found in await asyncio.gather(*map(copies_on, holders)) for copy in found]


async def _describe(fleet: FleetState, member: Member) -> SessionReport:
    """Return the report of a rank's session. Raises `Refused` (`rank-silent`) if it does not answer."""
    status = await _query(fleet, member.url, "job.describe", {"session": member.session})
    if status.state != "done":
        raise Refused(
            "rank-silent",
            f"rank {member.rank} on {member.node} did not describe its state: {status.error};"
            " a hung process cannot be moved live",
        )
    try:
        return msgspec.convert(status.value, SessionReport)
    except msgspec.ValidationError as error:
        raise Refused("version-skew", f"rank {member.rank} on {member.node}: {error}") from None


async def _query(fleet: FleetState, url: str, kind: str, args: dict[str, str]) -> OpStatus:
    """Run a read-only operation."""
    name = f"look-{secrets.token_hex(8)}"
    request = OpRequest(
        id=name,
        run=name,
        fence=fleet.lease.fence,
        holder=fleet.lease.holder,
        who="planner",
        kind=kind,
        args=args,
        deadline_s=DESCRIBE_S,
    )
    return await fleet.agents.operate(url, request)
