"""The routes of `gridctl fabric`."""

import secrets

from aiohttp import web
from msgspec.structs import replace

from gridagent.wire import plain
from gridagent.wire.fabric import Setup, SetupRequest
from gridctl.control.api.routes import Route, any_segment, json_response, read_body
from gridctl.control.api.selection import select_nodes
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.operations import operate
from gridctl.control.runs.path_probes import PathProbes, refusal
from gridctl.errors import Refused
from gridctl.model.cluster.fabric import LOAD, FabricQuery, SetupOrder
from gridctl.model.fleet import Node, jobs_on
from gridctl.model.plans import Gate
from gridctl.model.security.team import OPERATOR, VIEWER
from gridctl.ports.agents import AgentError
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.engine.scope import Scope

_DEADLINE_S = 60.0


class FabricRoutes:
    """Only the leader has the probes' results."""

    def __init__(self, fleet: FleetState, probes: PathProbes) -> None:
        self._fleet, self._probes = fleet, probes

    def routes(self) -> list[Route]:
        node = f"/v1/fabric/{any_segment('name')}"
        return [
            Route("POST", "/v1/fabric/paths", VIEWER, self._paths, leader=True),
            Route("POST", "/v1/fabric/check", OPERATOR, self._check),
            Route("POST", f"{node}/preview", VIEWER, self._preview),
            Route("POST", node + "/{verb:setup|undo}", OPERATOR, self._change),
        ]

    async def _paths(self, request: web.Request) -> web.StreamResponse:
        query = await read_body(request, FabricQuery)
        return json_response(self._probes.report(self._select(query), query.to))

    async def _check(self, request: web.Request) -> web.StreamResponse:
        query = await read_body(request, FabricQuery)
        names = self._select(query)
        self._fleet.check_may_act()
        if query.load:
            gates.check_confirmed(LOAD, query.load)
            self._fleet.check_may_start("")
            self._audit("fabric-load", query.load, value=query.nodes or "all nodes")
        return json_response(await self._probes.check(names, query.to, load=bool(query.load)))

    async def _preview(self, request: web.Request) -> web.StreamResponse:
        wanted, node = await read_body(request, SetupRequest), self._node(request.match_info["name"])
        try:
            setup = await self._fleet.agents.fabric(node.url, "setup", wanted, Setup)
        except AgentError as error:
            raise refusal(node, error) from None
        if setup.commands and node.status and any(rank.connected for rank in node.status.ranks):
            note = f"{node.name} is training: a change of queues drops the packets in them"
            setup = replace(setup, notes=[*setup.notes, note])
        return json_response(setup)

    async def _change(self, request: web.Request) -> web.StreamResponse:
        order, user = await read_body(request, SetupOrder), f"u-{secrets.token_hex(4)}"
        fleet, node, verb = self._fleet, self._node(request.match_info["name"]), request.match_info["verb"]
        gates.check_confirmed(node.name, order.gate)
        for job in ("", *jobs_on(node)):
            fleet.check_may_start(job)
            gates.check_no_other_run(node.name, job, fleet.state.all_runs())
        wanted = replace(order.request, undo=verb == "undo")
        await fleet.take_lease(user, Scope.of_nodes([node.name]))
        try:
            self._audit(f"fabric-{verb}", order.gate, node=node.name, commands=wanted.shown)
            call = to_node(node, "fabric.setup", "", plain(wanted), _DEADLINE_S)
            return json_response(await operate(fleet, call, order.gate.who, user))
        finally:
            await fleet.lease.drop(user)

    def _audit(self, what: str, gate: Gate, **more: object) -> None:
        self._fleet.state.append("audit", {"what": what, "who": gate.who, "reason": gate.reason, **more})

    def _select(self, query: FabricQuery) -> list[str]:
        names = select_nodes(self._fleet, query.nodes)
        if query.to and names == [self._node(query.to).name]:
            raise Refused("bad-request", f"{query.to} has no path to itself: name another node")
        return names

    def _node(self, name: str) -> Node:
        self._fleet.refresh()
        if name not in self._fleet.nodes:
            raise Refused("unknown-node", f"the fleet has no node {name[:60]!a}: see `gridctl nodes`")
        return self._fleet.nodes[name]
