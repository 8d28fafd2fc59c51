"""Handlers of the routes that only read."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import msgspec
from aiohttp import web
from msgspec.structs import replace

from gridagent.common.signals.recent import RecentDevices
from gridagent.wire import DeviceReport
from gridctl.client import routes
from gridctl.client.routes import Route
from gridctl.control.api.call import Call, Handlers, json_lines
from gridctl.control.archive import taps
from gridctl.control.fleet.guarded_agents import GuardedAgents
from gridctl.control.fleet.tenants import admin as tenant_admin
from gridctl.control.incidents.digests import gather
from gridctl.control.incidents.repairs import list_repairs
from gridctl.control.kubernetes.listing import checks, job_rows, node_rows
from gridctl.control.runs import placement, rollout
from gridctl.detect.job.ended_jobs import listed_jobs
from gridctl.errors import GridctlError, Refused
from gridctl.model.cluster.topology import Latency, Place
from gridctl.model.display.digest import Digest
from gridctl.model.fleet import Job, Node
from gridctl.model.health.device_cache import DeviceLog
from gridctl.model.health.devices import NodeDevices, with_found_xids
from gridctl.model.recovery.protection import JobProtection
from gridctl.model.runs import Incident
from gridctl.ports.agents import AgentError
from gridctl.trust import people

T = TypeVar("T")

#: The records stream sends a line at least this often.
RECORDS_S = 1.0
SCHEDULER_S = 5.0
DEVICES_S = 5.0

handlers = Handlers()


def _read(route: Route[None, T], read: Callable[[Call[None]], T], *, refresh: bool = False) -> None:
    """Serve a route from what the controller holds; with `refresh`, by the newest configuration."""

    @handlers.add(route)
    async def handle(call: Call[None]) -> T:
        if refresh:
            call.fleet.refresh()
        return read(call)


def _list(route: Route[None, T], read: Callable[[Call[None]], T]) -> None:
    _read(route, read, refresh=True)


def _nodes(call: Call[None]) -> list[Node]:
    return [call.fleet.nodes[name] for name in sorted(call.fleet.nodes)]


def _with_fixes(call: Call[None], incidents: list[Incident]) -> list[Incident]:
    return list(map(call.controller.fix_inputs.now().with_fix, incidents))


_list(routes.NODES, _nodes)
_list(routes.JUDGED_NODES, lambda call: call.controller.assessor.with_verdicts(_nodes(call)))
_list(routes.JOBS, lambda call: call.fleet.state.remarks.added_to(listed_jobs(_nodes(call))))
_list(routes.STALLS, lambda call: list(call.controller.fix_inputs.now().stalls.values()))
_list(routes.REPAIRS, lambda call: list_repairs(call.fleet))
_list(routes.SPARES, lambda call: placement.judged_spares(call.fleet, _nodes(call)))
_list(routes.SLOTS, lambda call: call.controller.spare_pool.rows())
_list(routes.INCIDENTS, lambda call: _with_fixes(call, call.fleet.state.incidents.all(call.limit)))
_list(routes.OPEN_INCIDENTS, lambda call: _with_fixes(call, call.fleet.state.incidents.open()))
_list(routes.PLANS, lambda call: list(call.fleet.state.plans.values()))
_list(routes.RUNS, lambda call: call.fleet.state.all_runs())
_list(routes.REHEARSALS, lambda call: list(call.fleet.state.rehearsals.values())[-call.limit :])
_list(routes.RISKS, lambda call: call.controller.assessor.all_risks())
_list(routes.TENANTS, lambda call: tenant_admin.rows(call.fleet))
_read(routes.RUN, lambda call: call.fleet.state.run(call.name))
_read(routes.STORED_PLAN, lambda call: call.fleet.state.plan(call.name))
_read(routes.INCIDENT, lambda call: _with_fixes(call, [call.fleet.state.incident(call.name)])[0])
_read(routes.REHEARSAL, lambda call: call.controller.rehearsals.find(call.name))
_read(routes.RISK, lambda call: call.controller.assessor.risk_for(call.name))
_read(routes.FINDINGS, lambda call: call.controller.monitor.findings(call.node.name))
_read(routes.STEPS, lambda call: call.fleet.steps.newest(call.name))
_read(routes.ROLLOUT, lambda call: rollout.status_with_nodes(call.fleet))
_read(routes.NOTIFY, lambda call: call.controller.notifier.status())
_read(routes.KEYS, lambda call: call.controller.checkpoint_manager.custody.statuses())
_read(routes.TEAM, lambda call: people.with_owner(call.fleet.home.trust))


@handlers.add(routes.PLACES)
async def _places(call: Call[None]) -> list[Place]:
    fleet = call.fleet
    fleet.refresh()
    if not fleet.slurm.nodes:  # just started: Slurm was not queried yet
        with suppress(GridctlError, TimeoutError):
            await asyncio.wait_for(call.controller.scheduler.poll_now(), SCHEDULER_S)
    if fleet.config.kubernetes:
        with suppress(TimeoutError):
            await asyncio.wait_for(fleet.kubernetes.settled(), SCHEDULER_S)
    return placement.node_places(fleet)


@handlers.add(routes.JOB)
async def _job(call: Call[None]) -> Job:
    """Poll first, because the client is about to change the job."""
    for job in listed_jobs((await call.fleet.poll.survey(set())).values()):
        if job.name == call.name:
            return job
    raise Refused("unknown-job", f"no running job {call.name!r}; `gridctl jobs` lists them")


@handlers.add(routes.PROTECTION)
async def _protection(call: Call[None]) -> list[JobProtection]:
    query = call.request.query
    return await call.controller.protector.statuses(query.get("job", ""), compare="compare" in query)


@handlers.add(routes.DIGEST)
async def _digest(call: Call[None]) -> Digest:
    if (last_s := call.whole_number("last_s")) <= 0:
        raise Refused("bad-request", "last_s must be the length of the period, in seconds above 0")
    call.fleet.refresh()
    if call.fleet.home.job:  # its launcher asks, and may end before the next tick
        await call.controller.catch_up(is_last="ended" in call.request.query)
    now_unix_s, job = time.time(), call.request.query.get("job", "")
    since_unix_s = now_unix_s - min(last_s, now_unix_s)
    return gather(call.fleet, since_unix_s, now_unix_s, now_unix_s, job, call.caller.tenant)


@handlers.add(routes.KUBE_NODES, routes.KUBE_JOBS, routes.KUBE_CHECKS)
async def _kubernetes(call: Call[None]) -> Any:
    call.fleet.refresh()
    return await {"nodes": node_rows, "jobs": job_rows, "checks": checks}[call.verb](call.fleet)


@handlers.add(routes.LATENCY)
async def _latency(call: Call[None]) -> list[Latency]:
    return await placement.latencies(call.fleet)


@handlers.add(routes.EVENTS)
async def _events(call: Call[None]) -> web.StreamResponse:
    after, response = call.whole_number("after"), json_lines()
    await response.prepare(call.request)
    with suppress(ConnectionError):  # the client disconnected
        async for record in call.fleet.state.events(after):
            await response.write(msgspec.json.encode(record) + b"\n")
    return response


@handlers.add(routes.RECORDS)
async def _records(call: Call[None]) -> web.StreamResponse:
    """Stream a recording: its `Beginning`, then records as they arrive, or an empty line each second."""
    names, response = frozenset(call.request.query.getall("node", [])), json_lines()
    beginning, before = taps.beginning(
        call.fleet.nodes, names, time.time(), call.controller.monitor.switches()
    )
    with suppress(ConnectionError), call.controller.taps.open(names, before) as tap:
        await response.prepare(call.request)
        await response.write(msgspec.json.encode(beginning) + b"\n")
        while True:
            records = await tap.batch(RECORDS_S)
            await response.write(b"".join(msgspec.json.encode(r) + b"\n" for r in records) or b"\n")
    return response


@handlers.add(routes.DEVICES)
async def _devices(call: Call[None]) -> NodeDevices:
    """Ask the agent, which keeps the recent readings, so that they cost nothing until somebody looks."""
    node = call.node
    report, problem = await _device_report(call.fleet.agents, call.fleet.devices, node)
    report = with_found_xids(report, call.controller.monitor.findings(node.name))
    gpus = node.status.gpus if node.status else 0
    return NodeDevices(node=node.name, gpus=gpus, report=report, problem=problem)


async def _device_report(agents: GuardedAgents, devices: DeviceLog, node: Node) -> tuple[DeviceReport, str]:
    """Return the agent's report, or else the newest samples and the reason."""
    if not node.reachable:
        return DeviceReport(), f"the node is unreachable: {node.error}"
    try:
        return await asyncio.wait_for(agents.devices(node.url), DEVICES_S), ""
    except TimeoutError:
        problem = f"its agent did not answer within {DEVICES_S:g} s"
    except AgentError as error:
        problem = str(error)
    newest = RecentDevices()
    for device, sample in devices.samples_for(node.name).items():
        newest.take("sample", {"device": device, "v": sample.values, **sample.about}, sample.t_unix_s)
    found = newest.report(time.time() + node.skew_s).devices
    return DeviceReport(devices={name: replace(one, past={}) for name, one in found.items()}), problem
