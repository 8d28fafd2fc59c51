"""Poll the nodes that a plan can depend on."""

from collections.abc import Mapping

from gridctl.control.fleet.state import FleetState
from gridctl.model.fleet import Node
from gridctl.model.plans import Request
from gridctl.runbook.engine.scope import job_nodes, jobs_on

#: Polling such a fleet whole costs little, and finds a job or a spare that started a moment ago.
SMALL_FLEET_NODES = 32


def concerned(request: Request, nodes: Mapping[str, Node]) -> set[str]:
    """Return the request's nodes, those of their jobs and those with spares."""
    about = {request.job} | (jobs_on(nodes[request.node]) if request.node in nodes else set())
    statuses = {name: node.status for name, node in nodes.items() if node.status}
    with_spares = {n for n, s in statuses.items() if s.spares or any(r.job in about for r in s.runners)}
    return {request.node, request.to} | job_nodes(about, nodes) | with_spares


async def survey_for(fleet: FleetState, request: Request) -> Mapping[str, Node]:
    """Poll the nodes that are `concerned`. Return all nodes."""
    if len(fleet.nodes) <= SMALL_FLEET_NODES:
        return await fleet.survey({request.node, request.to})
    polled = await fleet.poll_now(concerned(request, fleet.nodes))
    return {**fleet.nodes, **polled}
