"""Handlers of the routes of `gridctl fabric`."""

import secrets
from typing import Any

from msgspec.structs import replace

from gridagent.wire import plain
from gridagent.wire.fabric import Setup, SetupRequest
from gridctl.client import routes
from gridctl.control.api.call import Call, Handlers, select_nodes
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.path_probes import refusal
from gridctl.errors import Refused
from gridctl.model.cluster.fabric import LOAD, Fabric, FabricQuery, SetupOrder
from gridctl.model.fleet import Node, jobs_on
from gridctl.model.plans import Gate
from gridctl.model.records import Audit
from gridctl.ports.agents import AgentError
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node

_DEADLINE_S = 60.0


handlers = Handlers()


@handlers.add(routes.FABRIC_PATHS)
async def _paths(call: Call[FabricQuery]) -> Fabric:
    query = await call.body()
    return call.controller.path_probes.report(_select(call.fleet, query), query.to)


@handlers.add(routes.FABRIC_CHECK)
async def _check(call: Call[FabricQuery]) -> Fabric:
    query = await call.body()
    names = _select(call.fleet, query)
    call.fleet.checks.may_act()
    if query.load:
        gates.check_confirmed(LOAD, query.load)
        call.fleet.checks.may_start("")
        _audit(call.fleet, "fabric-load", query.load, value=query.nodes or "all nodes")
    return await call.controller.path_probes.check(names, query.to, load=bool(query.load))


@handlers.add(routes.FABRIC_PREVIEW)
async def _preview(call: Call[SetupRequest]) -> Setup:
    wanted, node = await call.body(), _node(call.fleet, call.name)
    try:
        setup = await call.fleet.agents.fabric(node.url, "setup", wanted, Setup)
    except AgentError as error:
        raise refusal(node, error) from error
    if setup.commands and node.status and any(rank.connected for rank in node.status.ranks):
        note = f"{node.name} is training: a change of queues drops the packets in them"
        setup = replace(setup, notes=[*setup.notes, note])
    return setup


@handlers.add(routes.FABRIC_CHANGE)
async def _change(call: Call[SetupOrder]) -> Any:
    order, user = await call.body(), f"u-{secrets.token_hex(4)}"
    fleet, node, verb = call.fleet, _node(call.fleet, call.name), call.verb
    gates.check_confirmed(node.name, order.gate)
    for job in ("", *jobs_on(node)):
        fleet.checks.may_start(job)
        gates.check_no_other_run(node.name, job, fleet.state.open_runs())
    wanted = replace(order.request, undo=verb == "undo")
    async with fleet.ops.leased(user, [node.name]):
        _audit(fleet, f"fabric-{verb}", order.gate, node=node.name, commands=wanted.shown)
        op = to_node(node, "fabric.setup", "", plain(wanted), _DEADLINE_S)
        return await fleet.ops.run(op, order.gate.who, user)


def _audit(fleet: FleetState, what: str, gate: Gate, **more: object) -> None:
    fleet.state.write(Audit(what=what, who=gate.who, reason=gate.reason, rest=more))


def _select(fleet: FleetState, query: FabricQuery) -> list[str]:
    names = select_nodes(fleet, query.nodes)
    if query.to and names == [_node(fleet, query.to).name]:
        raise Refused("bad-request", f"{query.to} has no path to itself: name another node")
    return names


def _node(fleet: FleetState, name: str) -> Node:
    fleet.refresh()
    if name not in fleet.nodes:
        raise Refused("unknown-node", f"the fleet has no node {name[:60]!a}: see `gridctl nodes`")
    return fleet.nodes[name]
