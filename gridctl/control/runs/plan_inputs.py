"""What the builders of plans are given, and what they may ask the nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

import msgspec

from gridagent.wire import OPERATION_S_MAX, Member, SessionReport, Snapshot
from gridctl.control.fleet.operations import Operations
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.risk import Assessor
from gridctl.control.runs.placement import Candidates
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node
from gridctl.model.plans import Plan, Request
from gridctl.ports.agents import AgentError
from gridctl.runbook.engine.scope import job_nodes, jobs_on
from gridctl.runbook.replication import remote_readers
from gridctl.runbook.swap.sources import Copy

#: Polling such a fleet whole costs little, and finds a job or a spare that started a moment ago.
SMALL_FLEET_NODES = 32
DESCRIBE_S = 15.0


@dataclass(frozen=True)
class Inputs:
    """The same for every runbook. `nodes` were polled for this plan."""

    fleet: FleetState
    monitor: IncidentMonitor
    assessor: Assessor
    candidates: Candidates
    nodes: Mapping[str, Node]
    preview: bool


#: Returns a digested plan. Raises `Refused`, `AgentRefused` or `AgentUnreachable`.
Builder = Callable[[Inputs, Request], Awaitable[Plan]]


async def snapshot_copies(
    ops: Operations, job: Job, series: str, nodes: Mapping[str, Node], *, slots: bool = False
) -> list[Copy]:
    """Return the snapshots of a series on the nodes that answer; with `slots`, those too."""

    async def copies_on(node: Node, remote_ranks: list[int]) -> list[Copy]:
        try:
            args = {"series": series, "remote_ranks": remote_ranks, "slots": slots}
            status = await ops.query(node.url, "snapshot.list", args, DESCRIBE_S)
            return [Copy(node.name, snapshot) for snapshot in msgspec.convert(status.value, list[Snapshot])]
        except (AgentError, msgspec.ValidationError):
            return []

    holders = [
        node for node in nodes.values() if node.reachable and node.status and series in node.status.series
    ]
    asked = map(copies_on, holders, remote_readers(job, [node.name for node in holders]))
    return [copy for found in await asyncio.gather(*asked) for copy in found]


async def describe(fleet: FleetState, member: Member) -> SessionReport:
    """Return the report of a rank's session. Raises `Refused` (`rank-silent`) if it does not answer."""
    node = fleet.nodes.get(member.node)
    ranks = node.status.ranks if node and node.status else []
    step_s = next((rank.step_s_median for rank in ranks if rank.session == member.session), 0.0)
    deadline_s = min(DESCRIBE_S + 2 * step_s, OPERATION_S_MAX)  # it answers between two steps
    status = await fleet.ops.query(member.url, "job.describe", {"session": member.session}, deadline_s)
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


def concerned(request: Request, nodes: Mapping[str, Node]) -> set[str]:
    """Return the request's nodes, those of their jobs and those with spares."""
    about = {request.job} | (jobs_on(nodes[request.node]) if request.node in nodes else set())
    statuses = {name: node.status for name, node in nodes.items() if node.status}
    with_spares = {n for n, s in statuses.items() if s.spares or any(r.job in about for r in s.runners)}
    return {request.node, request.to} | job_nodes(about, nodes) | with_spares


async def survey_for(poll: Poll, request: Request) -> Mapping[str, Node]:
    """Poll the nodes that are `concerned`. Return all nodes."""
    if len(poll.nodes) <= SMALL_FLEET_NODES:
        return await poll.survey({request.node, request.to})
    polled = await poll.poll_now(concerned(request, poll.nodes))
    return {**poll.nodes, **polled}
