"""Rules for the routes that a tenant's people may read. Each removes what concerns other tenants."""

import asyncio
from contextlib import suppress
from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from gridagent.wire import GpuProcess
from gridctl.client import routes
from gridctl.client.routes import Route
from gridctl.control.api.call import json_lines, read_body
from gridctl.control.api.limited.call import Rule, TenantCall
from gridctl.control.api.limited.tenant_view import BATCH, TENANT_VIEW
from gridctl.control.incidents.repairs import list_repairs
from gridctl.control.runs.placement import judged_spares
from gridctl.detect.job.ended_jobs import listed_jobs
from gridctl.journal.tenant_share import FLEET, TenantShare
from gridctl.model.display.notices import NotifyStatus
from gridctl.model.fleet import Job, Node, jobs_on
from gridctl.model.health.devices import NodeDevices
from gridctl.model.health.findings import Finding
from gridctl.model.plans import Plan
from gridctl.model.recovery.checkpoints import Catalog
from gridctl.model.recovery.protection import JobProtection
from gridctl.model.recovery.rollout import RolloutStatus
from gridctl.model.runs import Incident
from gridctl.model.security.attestation import Attestations, Selection
from gridctl.model.security.masking import CONFIG_HIDDEN, GROUNDS_HIDDEN
from gridctl.model.security.team import Member

_Data = dict[str, Any]
#: Of /v1/health.
_OF_THE_CONTROLLER = """
    pid background role leader controllers problem lag_s samples_shed url caller version fleet mode holder
    lease fence since_unix_s
""".split()


def own_plan(call: TenantCall, name: str) -> Plan:
    """Return a plan or a preview of the tenant. Raises `Refused`."""
    if name not in call.view.share.plans:
        raise call.view.unknown("plan", name, "incidents")
    return call.fleet.state.plan(name)


def plan_of_run(call: TenantCall) -> Plan:
    """Return the plan of the run that the path names. Raises `Refused` unless it is the tenant's."""
    if call.name not in call.view.share.runs:
        raise call.view.unknown("run", call.name, "run list")
    return own_plan(call, call.fleet.state.run(call.name).plan)


async def _health(call: TenantCall) -> _Data:
    found, view = await call.answer(_Data), call.view
    return {key: found[key] for key in _OF_THE_CONTROLLER} | {
        "journal_seq": view.seq,
        "journal_owed": [scope for scope in found["journal_owed"] if scope == FLEET or view.owns_job(scope)],
        "nodes_reachable": sum(node.reachable for node in view.nodes()),
        "followed": {node: seq for node, seq in found["followed"].items() if view.sees(node)},
        "runs_in_hand": [run for run in found["runs_in_hand"] if run in view.share.runs],
    }


async def _nodes(call: TenantCall) -> list[Node]:
    return call.view.nodes(await call.answer(list[Node]))


async def _list(call: TenantCall) -> object:
    view, state = call.view, call.fleet.state
    match call.verb:
        case "jobs":
            return state.remarks.added_to(listed_jobs(view.nodes()), view.tenant)
        case "spares":
            return judged_spares(call.fleet, view.nodes())
        case "incidents":
            return list(map(call.fix_inputs.with_fix, view.incidents.all(call.limit)))
        case "open-incidents":
            return list(map(call.fix_inputs.with_fix, view.incidents.open()))
        case "repairs":
            return list_repairs(call.fleet, tenant=view.tenant)
        case "stalls":
            return list(call.fix_inputs.stalls.values())
        case "plans":
            return [state.plans[plan] for plan in state.plans if plan in view.share.plans]
    return [state.run(run) for run in state.runs if run in view.share.runs]


async def _rows_by_node(call: TenantCall) -> list[_Data]:
    return [row for row in await call.answer(list[_Data]) if call.view.sees(row["node"])]


async def _tenants(call: TenantCall) -> list[_Data]:
    rows = await call.answer(list[_Data])  # a warning may name another tenant's users
    return [row | {"warnings": []} for row in rows if row["name"] == call.view.tenant]


async def _incident(call: TenantCall) -> Incident:
    return call.fix_inputs.with_fix(call.view.incident(call.name))


async def _plan(call: TenantCall) -> Plan:
    return own_plan(call, call.name)


async def _run(call: TenantCall) -> _Data:
    plan_of_run(call)
    return await call.answer(_Data)


async def _risk(call: TenantCall) -> _Data:
    call.view.node(call.name)
    return _own_grounds(call, await call.answer(_Data))


async def _risks(call: TenantCall) -> list[_Data]:
    return [_own_grounds(call, risk) for risk in await _rows_by_node(call)]


def _own_grounds(call: TenantCall, risk: _Data) -> _Data:
    node = call.fleet.nodes[risk["node"]]
    named = jobs_on(node) | {found.job for found in call.controller.monitor.findings(node.name) if found.job}
    return (
        risk
        if all(map(call.view.share.owns_job, named))
        else risk | {"choice": risk["choice"] | GROUNDS_HIDDEN}
    )


async def _attestations(call: TenantCall) -> Attestations:
    found, wanted = await call.answer(Attestations), await read_body(call.request, Selection)
    for verdict in found.nodes if wanted.nodes else ():  # one that is left out must not pass as attested
        call.view.node(verdict.node)
    return replace(found, nodes=[verdict for verdict in found.nodes if call.view.sees(verdict.node)])


async def _findings(call: TenantCall) -> list[Finding]:
    call.view.node(call.name)
    return call.view.findings(await call.answer(list[Finding]))


async def _job(call: TenantCall) -> Job:
    await call.fleet.poll.survey(set())
    for job in listed_jobs(call.view.nodes()):
        if job.name == call.name:
            return job
    raise call.view.unknown("job", call.name, "jobs")


async def _protection(call: TenantCall) -> list[JobProtection]:
    view = call.view
    return [
        replace(one, unusable_spares={n: why for n, why in one.unusable_spares.items() if view.sees(n)})
        for one in await call.answer(list[JobProtection])
        if view.owns_job(one.job)
    ]


async def _steps(call: TenantCall) -> object:
    share = call.view.share
    if not (call.view.owns_job(call.name) and share.owns_job(call.name)):
        return []
    steps = call.fleet.steps.newest(call.name)  # kept by name, which may have changed hands
    return [step for step in steps if step.t_unix_s > share.since_unix_s.get(call.name, 0.0)]


async def _logs(call: TenantCall) -> web.StreamResponse:
    if not call.view.share.owns_job(call.name):
        raise call.view.unknown("job", call.name, "jobs")
    call.request[TENANT_VIEW] = call.view
    return await call.handler(call.request)  # not masked: a job could print names to see which exist


async def _devices(call: TenantCall) -> NodeDevices:
    status = call.view.node(call.name).status
    own = {rank.pid for rank in status.ranks if rank.connected} if status else set()
    own |= {spare.pid for spare in status.spares if spare.connected} if status else set()
    found = await call.answer(NodeDevices)
    for device in found.report.devices.values():
        if processes := device.processes:  # a GPU that somebody else uses must not look free
            processes[:] = [p if p.pid in own else GpuProcess(0, p.mem_used_mib) for p in processes]
    return found


async def _rollout(call: TenantCall) -> RolloutStatus:
    return call.view.rollout(await call.answer(RolloutStatus))


async def _digest(call: TenantCall) -> _Data:
    return await call.answer(_Data)  # it is gathered for the caller's tenant


async def _team(call: TenantCall) -> list[Member]:
    return [member for member in await call.answer(list[Member]) if member.tenant in ("", call.view.tenant)]


async def _checkpoints(call: TenantCall) -> Catalog:
    found = await call.answer(Catalog)
    blind = ["a node or a store did not answer"] if found.blind else []
    return Catalog([one for one in found.checkpoints if one.tenant == call.view.tenant], [], blind)


async def _notify(call: TenantCall) -> NotifyStatus:
    found, view = await call.answer(NotifyStatus), call.view
    routes = [r for r in call.controller.notifier.current_config().route if r.is_for(view.tenant)]
    own = {name for route in routes for name in route.receivers}
    own |= {name for route in routes for level in route.escalate for name in level.receivers}
    told = [replace(r, threads=list(filter(view.share.incidents.get, r.threads))) for r in found.receivers]
    return replace(
        found,
        error=found.error and CONFIG_HIDDEN,
        receivers=[receiver for receiver in told if receiver.name in own or receiver.threads],
        late=[replace(n, why="not delivered") for n in found.late if view.share.incidents.get(n.thread)],
        silences=[silence for silence in found.silences if silence.match.get("tenant") == view.tenant],
    )


async def _events(call: TenantCall) -> web.StreamResponse:
    after, share = call.whole_number("after"), TenantShare(call.view.tenant, call.view.share.tenants)
    response = json_lines()
    await response.prepare(call.request)
    with suppress(ConnectionError):
        async for record in call.fleet.state.events(0):  # earlier ones tell whose a record is
            if call.request.transport is None:
                break
            if (shown := share.take(record)) and record.seq > after:
                await response.write(msgspec.json.encode(shown) + b"\n")
            if record.seq % BATCH == 0:
                await asyncio.sleep(0)
    return response


RULES: dict[Route[Any, Any], Rule] = {
    routes.HEALTH: _health,
    routes.NODES: _nodes,
    routes.JUDGED_NODES: _nodes,
    **dict.fromkeys((routes.JOBS, routes.STALLS, routes.SPARES, routes.PLANS, routes.RUNS), _list),
    **dict.fromkeys((routes.INCIDENTS, routes.OPEN_INCIDENTS, routes.REPAIRS), _list),
    routes.RISKS: _risks,
    routes.PLACES: _rows_by_node,
    routes.TENANTS: _tenants,
    routes.INCIDENT: _incident,
    routes.STORED_PLAN: _plan,
    routes.RUN: _run,
    routes.RISK: _risk,
    routes.FINDINGS: _findings,
    routes.JOB: _job,
    routes.PROTECTION: _protection,
    routes.STEPS: _steps,
    routes.DEVICES: _devices,
    routes.DIGEST: _digest,
    routes.ROLLOUT: _rollout,
    routes.TEAM: _team,
    routes.NOTIFY: _notify,
    routes.EVENTS: _events,
    routes.LOGS: _logs,
    routes.ATTESTATIONS: _attestations,
    routes.CHECKPOINTS: _checkpoints,
}
