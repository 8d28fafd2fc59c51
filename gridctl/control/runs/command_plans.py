"""Build the plans that move no rank: commands to a job's processes, and to a node."""

import msgspec

from gridagent.wire import Checkpointing, SessionReport
from gridagent.wire.checkpoint import CHECKPOINT_FORMAT
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.plan_inputs import Builder, Inputs, describe, survey_for
from gridctl.control.runs.wanted import wanted_for
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import PROPOSER, Plan, Request, Step
from gridctl.model.recovery.protection import CHECKPOINTS, SNAPSHOTS
from gridctl.model.runbooks import CHECKPOINT_NOW, FENCE
from gridctl.model.runs import Incident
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
from gridctl.runbook.engine import gates
from gridctl.runbook.job_command import JobCommand
from gridctl.runbook.protection import in_force
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.selection import members_of, refuse_if_fatal, resolve_request
from gridctl.trust.escrow import Escrow


async def plan_standby_drop(inputs: Inputs, request: Request) -> Plan:
    """End a rank's standby."""
    command = standby.drop(request, inputs.nodes)
    return _as_plan(inputs, msgspec.structs.replace(request, node=command.members[0].node), command)


async def plan_power_cap(inputs: Inputs, request: Request) -> Plan:
    """Limit the power of a node's GPUs, or lift the limit."""
    node, samples = _usable_node(inputs, request), inputs.fleet.devices.samples_for(request.node)
    return _as_plan(inputs, request, degrade.power_cap(request, node, samples))


async def plan_shares(inputs: Inputs, request: Request) -> Plan:
    """Give a slow rank fewer micro-batches."""
    request, job = resolve_request(request, inputs.nodes)
    refuse_if_fatal(list(preflight.job_blockers(job)))
    if job.absent:
        raise Refused("shrunk", f"{job.name} has shrunk: its micro-batches cannot be split unevenly")
    members = members_of(job, inputs.nodes)
    peer = max(
        job.ranks, key=lambda r: (r.rank != request.rank, r.protection.portion, r.node != request.node)
    )
    reports = [await describe(inputs.fleet, members[rank]) for rank in (request.rank, peer.rank)]
    return _as_plan(inputs, request, degrade.shares(request, members, *reports))


async def plan_fence(inputs: Inputs, request: Request) -> Plan:
    """Make a hung job stop waiting for a process or a node."""
    request, job = resolve_request(request, inputs.nodes)
    command = fence.build(request, job, inputs.nodes)
    if not inputs.preview:  # after the fence nothing shows that the job hung
        inputs.monitor.report_hang(job.name)
    recovery = inputs.fleet.state.recoveries.open.get(job.name)
    ids = (
        inputs.fleet.state.new_id("p"),
        request.incident or (recovery.incident if recovery else inputs.fleet.state.new_id("i")),
    )
    return command.plan(request, inputs.nodes, inputs.fleet.policy, ids, inputs.fleet.clock.unix_s())


async def plan_snapshots(inputs: Inputs, request: Request) -> Plan:
    """Start, change or stop a job's snapshots."""
    request, job = resolve_request(request, inputs.nodes)
    begins = _begins_saving(request)
    report = await _saving_report(inputs, job, begins=begins, needs_tenant=begins)
    key = _public_key(inputs, job) if begins else ""
    policy = inputs.fleet.policy
    unattested = {name for name, node in inputs.nodes.items() if attestation.is_barred(node, policy)}
    command = _keep_off(inputs, request, job, SNAPSHOTS) or replication.build(
        job, request.cadence, inputs.nodes, report, inputs.fleet.state.new_id(size_bytes=8), key, unattested
    )
    return _as_plan(inputs, request, _attested(inputs, request, job, command))


async def plan_checkpoints(inputs: Inputs, request: Request) -> Plan:
    """Start, change or stop a job's checkpoints."""
    request, job = resolve_request(request, inputs.nodes)
    report = await _saving_report(inputs, job, begins=_begins_saving(request), needs_tenant=True)
    escrow, wanted = Escrow(inputs.fleet.home.trust, job.tenant), _settings(inputs, request, job, report)
    command = _keep_off(inputs, request, job, CHECKPOINTS) or checkpointing.build(
        job, wanted, inputs.nodes, report, str(escrow.path)
    )
    return _as_plan(inputs, request, _attested(inputs, request, job, command))


async def plan_checkpoint_now(inputs: Inputs, request: Request) -> Plan:
    """Have a job write one checkpoint, whatever its schedule."""
    request, job = resolve_request(request, inputs.nodes)
    report = await _saving_report(inputs, job, begins=True, needs_tenant=True)
    wanted = _settings(inputs, request, job, report)
    size_bytes = sum(report.state_bytes.values())
    command = checkpointing.build_now(
        job, wanted, inputs.nodes, inputs.fleet.state.new_id(size_bytes=8), size_bytes
    )
    notes = [f"a restore is NOT bit-identical: {blocker.text}" for blocker in report.blockers]
    command = _attested(inputs, request, job, command)
    return _as_plan(inputs, request, msgspec.structs.replace(command, notes=notes))


def _usable_node(inputs: Inputs, request: Request) -> Node:
    """Return the request's node. Raises `Refused` if it is unknown, unreachable or forbids actions."""
    if (node := inputs.nodes.get(request.node)) is None:
        raise Refused("unknown-node", f"the fleet has no node {request.node!r}; `gridctl nodes` lists them")
    refuse_if_fatal(list(preflight.node_blockers(node, "", inputs.fleet.policy)))
    return node


def _settings(inputs: Inputs, request: Request, job: Job, report: SessionReport) -> Checkpointing:
    key = _public_key(inputs, job)
    wanted = Checkpointing(
        inputs.fleet.state.new_id(size_bytes=8), job.tenant, key, request.schedule, hash=report.quick_hash
    )
    wanted = msgspec.structs.replace(wanted, format=CHECKPOINT_FORMAT)
    # Another home starts its own series, or it would remove checkpoints that the first has pinned.
    before = job.checkpointing
    if before and before.escrow in Escrow(inputs.fleet.home.trust, job.tenant).generations:
        return msgspec.structs.replace(wanted, series=before.series, rewinds=before.rewinds, hash=before.hash)
    return wanted


def _keep_off(inputs: Inputs, request: Request, job: Job, what: str) -> JobCommand | None:
    """Return the command for stopping what is off but the controller may change. It only goes on record."""
    is_stop = not (_begins_saving(request) or request.cadence.disk_steps or request.cadence.remote_steps)
    if is_stop and in_force(job, what) == {None} and what in wanted_for(inputs.fleet, job):
        step = Step(name="remember", text=f"{what} stay off")
        return JobCommand(members=members_of(job, inputs.nodes), steps=[step], notes=[])
    return None


def _begins_saving(request: Request) -> bool:
    return bool(request.cadence.memory_steps or request.schedule.every_steps or request.schedule.every_s)


async def _saving_report(inputs: Inputs, job: Job, *, begins: bool, needs_tenant: bool) -> SessionReport:
    """Return a rank's report. Raises `Refused` unless the job's way of saving can be changed."""
    if job.state != "training":
        raise Refused("not-now", f"{job.name} is {job.state}: all its ranks must be training")
    if needs_tenant:
        refuse_if_fatal(list(tenant_domain.job_blockers(job)))
    report = await describe(inputs.fleet, members_of(job, inputs.nodes)[0])
    if begins:
        refuse_if_fatal(report.blockers)
    return report


def _attested(inputs: Inputs, request: Request, job: Job, command: JobCommand) -> JobCommand:
    lasts = f"this also holds for every later run of a job named {job.name}, whatever the policy says"
    command = msgspec.structs.replace(
        command, notes=command.notes + ([lasts] if request.who != PROPOSER else [])
    )
    if not attestation.stores_state(request):
        return command
    nodes, policy = inputs.nodes, inputs.fleet.policy
    names = sorted({member.node for member in command.members})
    refuse_if_fatal(list(attestation.blockers((nodes[name] for name in names), policy)))
    first = attestation.of_keepers(job.name, command.members, _public_key(inputs, job), nodes, policy)
    return msgspec.structs.replace(command, steps=[*first, *command.steps])


def _public_key(inputs: Inputs, job: Job) -> str:
    """Return the tenant's key. The first is created by its first real plan."""
    escrow = Escrow(inputs.fleet.home.trust, job.tenant)
    return "0" * 64 if inputs.preview and not escrow.generations else escrow.public()


def _as_plan(inputs: Inputs, request: Request, command: JobCommand) -> Plan:
    return command.plan(
        request,
        inputs.nodes,
        inputs.fleet.policy,
        (inputs.fleet.state.new_id("p"), inputs.fleet.state.new_id("i")),
        inputs.fleet.clock.unix_s(),
    )


async def plan_reset(fleet: FleetState, request: Request) -> Plan:
    """Plan a GPU reset, or a reboot if no GPU is named. Raises `Refused` without writing anything."""
    incidents, now_unix_s = fleet.state.incidents, fleet.clock.unix_s()
    gates.check_no_other_run(request.node, "", fleet.state.open_runs())
    nodes = await survey_for(fleet.poll, request)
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
            id=fleet.state.new_id("i"),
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
        plan_id=fleet.state.new_id("p"),
        now_unix_s=now_unix_s,
    )
    gates.check_nodes(plan, fleet.state.claims(now_unix_s))
    return plan


BUILDERS: dict[str, Builder] = {
    FENCE: plan_fence,
    "standby-drop": plan_standby_drop,
    "replicate": plan_snapshots,
    "checkpoint": plan_checkpoints,
    CHECKPOINT_NOW: plan_checkpoint_now,
    "shares": plan_shares,
    "power-cap": plan_power_cap,
}
