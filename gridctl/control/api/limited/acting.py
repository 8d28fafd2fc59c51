"""Rules for the routes with which a tenant's people may act. Each refuses what would affect others."""

from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.client import routes
from gridctl.client.routes import Route
from gridctl.control.api.call import read_body
from gridctl.control.api.limited.call import Rule, TenantCall, beyond
from gridctl.control.api.limited.reading import own_plan, plan_of_run
from gridctl.errors import Refused
from gridctl.journal.tenant_share import AFFECTED, FLEET, OWN
from gridctl.model.display.notices import Silence, SilenceRequest
from gridctl.model.fleet import Node, active_ranks, join_names, ranks_of
from gridctl.model.plans import Plan, Request
from gridctl.model.records import given
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.runbooks import traits_of
from gridctl.model.runs import Incident, IncidentAction
from gridctl.trust import people

#: By verb, how closely an incident must concern the tenant. Only the site may close one about a shared node.
_STAKES = dict.fromkeys(("note", "link", "ack", "assign"), AFFECTED) | dict.fromkeys(
    ("close", "reopen", "merge"), OWN
)


class _Subject(msgspec.Struct):
    plan: str = ""
    scope: str = FLEET


async def _plan(call: TenantCall) -> Plan:
    view, fleet, runs = call.view, call.fleet, call.controller.runs
    request = await read_body(call.request, Request)
    _check_runbook(call, request.runbook)
    for name in filter(None, (request.node, request.to)):
        view.node(name)
    if request.node and not request.job:
        request = replace(request, job=_only_job(view.node(request.node), view.tenant))
    view.check_job(request.job)
    if request.incident:  # the run will close it
        about = view.incident(request.incident).node
        if about != request.node or not request.traits.cutover or request.traits.grows:
            _check_stake(call, request.incident, OWN)
    previews = fleet.read_only or call.route is routes.PREVIEW
    plan = await (runs.preview(request) if previews else runs.plan(request))
    view.check_job(plan.job)  # planning has polled the nodes again
    view.share.plans.add(plan.id)  # a preview is not in the journal
    return plan


def _only_job(node: Node, tenant: str) -> str:
    found = {rank.job for rank in active_ranks(node)}
    found = found or {rank.job for rank in ranks_of(node) if rank.state in ("lost", "unknown")}
    if not found:
        raise Refused("nothing-to-move", f"{node.name} runs no rank of tenant {tenant}: see `gridctl jobs`")
    if len(found) > 1:
        raise Refused("bad-request", f"{node.name} runs {join_names(found)}: choose one with --job")
    return found.pop()


def _check_runbook(call: TenantCall, runbook: str) -> None:
    if not traits_of(runbook).on_job:
        raise beyond(call, f"the runbook {runbook[:40]!a} does not act on one job")


def _check_stake(call: TenantCall, incident: str, needed: int) -> None:
    node = call.view.incident(incident).node
    if call.view.share.incidents[incident] < needed:
        raise beyond(call, f"{incident} is about {node}, which others may use too")


async def _apply(call: TenantCall) -> object:
    plan = own_plan(call, (await read_body(call.request, _Subject)).plan)
    _check_runbook(call, plan.runbook)
    call.view.check_job(plan.job)  # its user may have been given to another tenant since
    return await call.answer(object)


async def _control_run(call: TenantCall) -> object:
    _check_runbook(call, plan_of_run(call).runbook)
    return await call.answer(object)


async def _incident(call: TenantCall) -> Incident:
    verb = call.verb
    _check_stake(call, call.name, _STAKES[verb])
    if verb == "merge":
        _check_stake(call, (await read_body(call.request, IncidentAction)).value, OWN)
    cause = call.fleet.state.incidents.get(call.fleet.state.incident(call.name).part_of)
    others = cause and any(call.view.share.incidents.get(name, 0) < AFFECTED for name in cause.members)
    if verb == "ack" and others and cause and not cause.acked_by:
        raise beyond(call, f"{call.name} shares its cause with others, whose alerts an ack would stop")
    await call.answer(object)
    await call.view.catch_up()
    return call.view.incident(call.name)


def _check_set_by_tenant(call: TenantCall, who: str, what: str) -> None:
    """Keep a tenant from lifting what the site has imposed, and from replacing it to lift it then."""
    members = people.members(call.fleet.home.trust)
    if not any((member.name, member.tenant) == (who, call.view.tenant) for member in members):
        raise beyond(call, f"{what} by {who}")


async def _freeze(call: TenantCall) -> list[dict[str, str]]:
    scope, fleet = (await read_body(call.request, _Subject)).scope, call.fleet
    if scope == FLEET:
        raise beyond(call, "without a job's name this concerns the whole fleet")
    call.view.check_job(scope)
    last = fleet.state.freezes.get(scope)
    freezers = {given(last.who)} if last and last.what == "freeze" else set()
    for node in fleet.nodes.values():  # it may have been frozen while no controller ran
        if node.reachable and node.status and (by := node.status.frozen_by.get(scope)):
            freezers.add(by.partition(" (")[0])
    for who in sorted(freezers):
        _check_set_by_tenant(call, who, f"{scope} was frozen")
    return [answer for answer in await call.answer(list[dict[str, str]]) if call.view.sees(answer["node"])]


async def _cordon(call: TenantCall) -> Node:
    if call.view.node(call.name).tenant != call.view.tenant:
        raise beyond(call, f"others may use {call.name} too")
    return call.view.nodes([await call.answer(Node)])[0]


async def _checkpoint(call: TenantCall) -> object:
    view, verb = call.view, call.verb
    request = await read_body(call.request, CheckpointRequest)
    for name in (request.name, request.other) if verb == "diff" else (request.name,):
        job = name.partition("@")[0]
        found = (await call.fleet.catalogs.of(job)).checkpoints if job else []
        if view.tenant not in (tenants := {checkpoint.tenant for checkpoint in found}):
            raise view.unknown("checkpoint", name, "checkpoint list")
        if len(tenants) > 1:  # a restore falls back to older ones, and gc removes them
            raise beyond(call, f"another tenant also has checkpoints under the name {job}")
    if verb == "restore":
        view.check_job(request.other or request.name.partition("@")[0])
    elif verb == "verify" and request.other:
        view.node(request.other)
    return await call.answer(object)


async def _silence(call: TenantCall) -> Silence:
    call.fleet.checks.may_act()
    request, tenant = await read_body(call.request, SilenceRequest), call.view.tenant
    if request.match.get("tenant", tenant) != tenant:
        raise beyond(call, "this would silence other tenants")
    return call.controller.notifier.silence(request, {"tenant": tenant})


async def _unsilence(call: TenantCall) -> object:
    found = call.controller.notifier.history.silences.get(call.name)
    if found is None or found.match.get("tenant") != call.view.tenant:
        raise call.view.unknown("silence", call.name, "notify status")
    return await call.answer(object)


RULES: dict[Route[Any, Any], Rule] = {
    routes.PLAN: _plan,
    routes.PREVIEW: _plan,
    routes.APPLY: _apply,
    routes.CONTROL_RUN: _control_run,
    routes.UPDATE_INCIDENT: _incident,
    routes.FREEZE: _freeze,
    routes.CORDON: _cordon,
    routes.UNCORDON: _cordon,
    routes.CHECKPOINT: _checkpoint,
    routes.CHECKPOINT_DIFF: _checkpoint,
    routes.CHECKPOINT_TRIAL: _checkpoint,
    routes.CHECKPOINT_PIN: _checkpoint,
    routes.CHECKPOINT_GC: _checkpoint,
    routes.SILENCE: _silence,
    routes.UNSILENCE: _unsilence,
}
