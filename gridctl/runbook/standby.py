"""Hot standbys: which ranks have one, and the `standby-drop` runbook. Pure.

`standby-add` is the first half of a swap through a hot standby: see `swap/steps.py`.
"""

from collections.abc import Mapping

from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node, Rank, jobs, spares
from gridctl.model.plans import Request, Step
from gridctl.runbook.engine.calls import GONE, to_node, to_session
from gridctl.runbook.job_command import JobCommand
from gridctl.runbook.swap.owners import park_args
from gridctl.runbook.swap.selection import member_of
from gridctl.runbook.swap.spares import standbys_of

#: How long a report of a blocked or lost rank counts as current: that state ends only through an action.
_FRESH_S = 0.25


def covered(job: Job, nodes: Mapping[str, Node]) -> list[Rank]:
    """Return a job's missing ranks if every one of them has a standby, else []."""
    missing = [rank for rank in job.ranks if rank.state in ("lost", "unknown")]
    return missing if missing and len(standbys_of(missing, nodes)) == len(missing) else []


def nodes_to_poll(job: Job, nodes: Mapping[str, Node], now_unix_s: float) -> set[str]:
    """Return the nodes to poll before a takeover: the standbys', and the job's unless just seen stalled."""
    job_nodes = [nodes[rank.node] for rank in job.ranks]
    fresh = {
        node.name for node in job_nodes if node.reachable and 0 <= now_unix_s - node.seen_unix_s < _FRESH_S
    }
    stale = {node.name for node in job_nodes} - (fresh if job.state == "standing" else set())
    return stale | {spare.node for spare in standbys_of(job.ranks, nodes).values()}


def callees(nodes: Mapping[str, Node]) -> dict[str, set[str]]:
    """Map each node to the nodes that it calls when a standby takes over.

    The dead rank's buddy coordinates (`swap/selection.py`): all members call it, and it calls the standby.
    """
    following = [
        (spare, follow) for spare in spares(nodes.values()) if (follow := spare.following) and follow.standby
    ]
    known = {job.name: job for job in jobs(nodes.values())} if following else {}
    found: dict[str, set[str]] = {}
    for spare, follow in following:
        ranks = {rank.rank: rank for rank in known[follow.job].ranks} if follow.job in known else {}
        if follow.rank in ranks and (coordinator := ranks.get(ranks[follow.rank].protection.buddy)):
            for node in {spare.node, *(rank.node for rank in ranks.values() if rank.rank != follow.rank)}:
                found.setdefault(node, set()).add(coordinator.node)
            found.setdefault(coordinator.node, set()).add(spare.node)
    return found


def drop(request: Request, nodes: Mapping[str, Node]) -> JobCommand:
    """Build the command that drops a rank's standby, even if its job has ended. Raises `Refused`."""
    found = [
        (spare, follow)
        for spare in spares(nodes.values())
        if (follow := spare.following)
        and follow.standby
        and (follow.job, follow.rank) == (request.job, request.rank)
    ]
    if not found:
        raise Refused(
            "nothing-to-move", f"rank {request.rank} of {request.job} has no standby: `gridctl standby list`"
        )
    members = [member_of("target", request.rank, spare, nodes) for spare, _ in found]
    retire = [
        to_session(
            member,
            "handover.retire",
            follow.job,
            {"handover": follow.handover, "reason": "dropped"},
            tolerate=GONE,
        )
        for member, (_, follow) in zip(members, found, strict=True)
    ]
    park = [
        to_node(nodes[s.node], "spare.park", "", park_args(s.gpus, s.owner), 60.0)
        for s, _ in found
        if not s.seat.managed
    ]
    return JobCommand(
        members=members,
        steps=[
            Step(name="retire", text="stop the standby's process; training continues", calls=retire),
            Step(name="park", text="park a new spare in its place", calls=park, deadline_s=75.0),
        ],
        notes=[
            f"if rank {request.rank} dies afterwards, its state comes from a slot or a snapshot, if at all"
        ],
    )
