"""Handlers of the routes that plan and make changes."""

import asyncio
from typing import Any

from msgspec.structs import replace

from gridagent.wire import FreezeRequest
from gridctl.client import routes
from gridctl.control.api.call import Call, Handlers, shielded
from gridctl.control.fleet.freezes import journal_and_relay
from gridctl.control.fleet.tenants import admin as tenant_admin
from gridctl.control.fleet.trust import admissions
from gridctl.control.incidents.actions import apply_action
from gridctl.control.incidents.evidence import collect
from gridctl.control.runs import rollout
from gridctl.errors import Refused, UsageError
from gridctl.journal.state import ACTOR
from gridctl.model.cluster.slurm import SlurmRequest
from gridctl.model.display.notices import Silence, SilenceRequest
from gridctl.model.fleet import Node
from gridctl.model.health.evidence import CollectedEvidence, EvidenceRequest
from gridctl.model.health.node_tests import NodeResult, NodeTestRequest
from gridctl.model.maintenance import MaintenanceRequest
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.records import given
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.recovery.rehearsals import Preview, Rehearsal, RehearsalRequest
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.runs import Incident, IncidentAction
from gridctl.model.security.keys import KeyRequest, KeyStatus
from gridctl.model.security.team import TrustChange, TrustRequest
from gridctl.model.security.tenants import TenantRequest, TenantRow
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.gates import check_confirmed
from gridctl.trust import own_identity

handlers = Handlers()


@handlers.add(routes.PLAN, routes.PREVIEW)
async def _plan(call: Call[Request]) -> Plan:
    runs, previews = call.controller.runs, call.fleet.read_only or call.route is routes.PREVIEW
    return await (runs.preview if previews else runs.plan)(await call.body())


@handlers.add(routes.APPLY)
async def _apply(call: Call[routes.Apply]) -> Any:
    body = await call.body()
    if body.dry_run:
        return call.controller.runs.dry_run(body.plan)
    if body.gate is None:
        raise Refused("not-confirmed", f"plan {body.plan} needs confirmation: a name or --yes, and a reason")
    return await shielded(call.controller.runs.apply(body.plan, body.gate))


@handlers.add(routes.CONTROL_RUN)
async def _control_run(call: Call[Gate]) -> Any:
    if "dry_run" in call.request.query:
        return call.controller.runs.dry_run_control(call.name, call.verb)
    gate, runs = await call.body(), call.controller.runs
    control = {"abort": runs.abort, "rollback": runs.rollback, "resume": runs.resume}[call.verb]
    return await shielded(control(call.name, gate))


@handlers.add(routes.FREEZE)
async def _freeze(call: Call[routes.Freeze]) -> list[dict[str, str]]:
    body, fleet = await call.body(), call.fleet
    fleet.checks.may_act()
    check_confirmed(body.scope, body.gate)
    request = FreezeRequest(body.scope, call.verb == "freeze", body.gate.who, body.gate.reason)
    return await shielded(journal_and_relay(fleet.agents, fleet.state, request, fleet.files.urls))


@handlers.add(routes.REARM)
async def _rearm(call: Call[Gate]) -> RolloutStatus:
    return rollout.rearm(call.fleet, await call.body())


@handlers.add(routes.UPDATE_INCIDENT)
async def _update_incident(call: Call[IncidentAction]) -> Incident:
    if why := call.fleet.read_only:
        raise Refused("read-only", f"this controller cannot make changes: {why}")
    return apply_action(call.fleet.state, call.name, call.verb, await call.body())


@handlers.add(routes.COLLECT)
async def _collect(call: Call[EvidenceRequest]) -> CollectedEvidence:
    body = await call.body()
    if call.caller.remote:  # their folder is on another machine, and ours are not theirs to choose
        body = replace(body, folder=str(call.fleet.home.evidence))
    return await shielded(collect(call.fleet, body))


@handlers.add(routes.SILENCE)
async def _silence(call: Call[SilenceRequest]) -> Silence:
    call.fleet.checks.may_act()
    return call.controller.notifier.silence(await call.body())


@handlers.add(routes.UNSILENCE)
async def _unsilence(call: Call[Gate]) -> Silence:
    call.fleet.checks.may_act()
    gate = await call.body()
    return call.controller.notifier.unsilence(call.name, gate.who, gate.reason)


@handlers.add(routes.CORDON, routes.UNCORDON)
async def _cordon(call: Call[Gate]) -> Node:
    gate, runs = await call.body(), call.controller.runs
    return await shielded((runs.cordon if call.route is routes.CORDON else runs.uncordon)(call.name, gate))


@handlers.add(routes.TEST_NODES)
async def _test_nodes(call: Call[NodeTestRequest]) -> list[NodeResult]:
    body = await call.body()
    call.fleet.refresh()
    return await shielded(call.controller.node_tests.handle(body))


@handlers.add(routes.MAINTENANCES, routes.SHOW_MAINTENANCE, routes.MAINTAIN)
async def _maintain(call: Call[MaintenanceRequest]) -> Any:
    body = await call.body()
    call.fleet.refresh()
    return await shielded(call.controller.maintenance_manager.handle(call.verb, body))


@handlers.add(routes.QUARANTINED, routes.QUARANTINE, routes.QUARANTINE_RELEASE, routes.QUARANTINE_RETURN)
async def _quarantine(call: Call[MaintenanceRequest]) -> Any:
    body = await call.body()
    call.fleet.refresh()
    return await shielded(call.controller.quarantine_manager.handle(call.verb, body))


@handlers.add(routes.SLURM_NODES, routes.SLURM_JOBS, routes.SLURM_RESERVATIONS, routes.SLURM_CHANGE)
async def _slurm(call: Call[SlurmRequest]) -> tuple[Any, str]:
    call.fleet.refresh()
    body = await call.body()
    return await shielded(call.controller.scheduler.handle(call.verb, body))


@handlers.add(routes.CHECKPOINTS, routes.CHECKPOINT, routes.CHECKPOINT_DIFF)
@handlers.add(routes.CHECKPOINT_TRIAL, routes.CHECKPOINT_PIN, routes.CHECKPOINT_GC)
@handlers.add(routes.CHECKPOINT_KEY, routes.CHECKPOINT_EXPORT, routes.CHECKPOINT_FILE)
async def _checkpoint(call: Call[CheckpointRequest]) -> Any:
    call.fleet.refresh()
    body = await call.body()
    return await shielded(call.controller.checkpoint_manager.handle(call.verb, body))


@handlers.add(routes.REHEARSAL_PREVIEW)
async def _preview_rehearsal(call: Call[RehearsalRequest]) -> Preview:
    return await call.controller.rehearsals.preview(await call.body())


@handlers.add(routes.REHEARSAL_START)
async def _start_rehearsal(call: Call[RehearsalRequest]) -> Rehearsal:
    return await shielded(call.controller.rehearsals.start(await call.body()))


@handlers.add(routes.REHEARSAL_STOP)
async def _stop_rehearsal(call: Call[Gate]) -> Rehearsal:
    gate = await call.body()
    return await shielded(call.controller.rehearsals.stop(call.name, gate))


@handlers.add(routes.REHEARSAL_RECORD)
async def _record_rehearsal(call: Call[Rehearsal]) -> Rehearsal:
    return call.controller.rehearsals.record(await call.body())


@handlers.add(routes.CHANGE_TRUST)
async def _change_trust(call: Call[TrustRequest]) -> TrustChange:
    fleet, verb, body = call.fleet, call.verb, await call.body()
    fleet.checks.may_act()
    if verb != "enroll":
        gates.check_confirmed(body.name, body.gate)
    own = own_identity(fleet.home.trust)
    is_own = body.name == f"{own.role}/{own.name}" or body.name.lower().lstrip("0") == own.serial
    if verb == "revoke" and is_own and call.caller.remote:
        raise Refused(
            "forbidden", f"the controller steers the fleet as {body.name}: revoke it on its machine"
        )
    try:
        changed = await asyncio.to_thread(admissions.change, fleet.home, verb, body)
    except UsageError as error:
        raise Refused("bad-request", str(error)) from None
    for action in fleet.tls_identity.audit_records():  # now: standbys get the files with the record
        before = ACTOR.set(given(action.who))
        try:
            fleet.state.write_once(action)
        finally:
            ACTOR.reset(before)
    return changed


@handlers.add(routes.CHANGE_TENANT)
async def _change_tenant(call: Call[TenantRequest]) -> list[TenantRow]:
    body = await call.body()
    call.fleet.refresh()
    return tenant_admin.change(call.fleet, call.verb, body)


@handlers.add(routes.KEY_LOCK, routes.KEY_SPLIT)
async def _change_key(call: Call[KeyRequest]) -> KeyStatus:
    body = await call.body()
    return call.controller.checkpoint_manager.custody.handle(call.verb, body)
