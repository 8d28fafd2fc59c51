"""The `fence` runbook: turn a job that hangs on a frozen process or cut-off node into a stalled one.

That would happen anyway at its process groups' timeout. From then on it is a job that has lost a rank. Pure.
"""

from collections.abc import Mapping

from gridctl.errors import Refused
from gridctl.model.fleet import Job, Node, Rank
from gridctl.model.plans import Request, Step
from gridctl.runbook.engine.calls import GONE, to_session
from gridctl.runbook.job_command import JobCommand
from gridctl.runbook.swap.selection import member_of

#: A job hangs once no step has ended for this many median step times and this many seconds.
HANGS_STEPS, HANGS_S = 5, 3.0


def build(request: Request, job: Job, nodes: Mapping[str, Node]) -> JobCommand:
    """Build the job command. Raises `Refused` unless the job hangs and would stall rather than exit."""
    node = nodes[request.node]
    on_node = [r for r in job.ranks if r.node == node.name and request.rank in (-1, r.rank)]
    on_node = [rank for rank in on_node if rank.state in ("training", "unknown")]
    others = [rank for rank in job.ranks if rank not in on_node and rank.state in ("training", "standing")]
    if not on_node or not others:
        raise Refused("nothing-to-move", f"no rank of {job.name} is waiting for a process on {node.name}")
    if not all(rank.protection.attempts for rank in others):
        raise Refused(
            "not-possible", f"{job.name} does not use session.attempt(), so it would exit. Requeue it"
        )
    quiet_s = min(_quiet_s(rank, nodes[rank.node]) for rank in others)
    is_stopped = all(rank.stopped_unix_s for rank in on_node)  # then it is no long step
    steps_s = 0.0 if is_stopped else HANGS_STEPS * max(rank.step_s_median for rank in others)
    if quiet_s < max(HANGS_S, steps_s):
        raise Refused("not-now", f"{job.name} finished a step {quiet_s:.1f} s ago: it is not hung")
    ranks = ", ".join(str(rank.rank) for rank in on_node)
    if node.reachable:
        targets, kind, text = on_node, "rank.kill", f"kill the process of rank {ranks} on {node.name}"
    else:
        targets, kind, text = (
            others,
            "job.interrupt",
            f"make the other ranks stop waiting for rank {ranks} on {node.name}",
        )
    members = [member_of("survivor", rank.rank, rank, nodes) for rank in targets]
    calls = [
        to_session(member, kind, job.name, {"step": rank.step}, tolerate=GONE)
        for member, rank in zip(members, targets, strict=True)
    ]
    notes = [
        f"{job.name} has not finished a step for {quiet_s:.0f} s. gridctl has not verified that it is waiting"
        f" for {node.name}",
        "ranks that wait outside an attempt (in an evaluation or a checkpoint) exit instead of stalling",
        f"afterwards the job is stalled: gridctl fix {job.name}",
    ]
    return JobCommand(members=members, steps=[Step(name="fence", text=text, calls=calls)], notes=notes)


def _quiet_s(rank: Rank, node: Node) -> float:
    """Return the seconds since the rank's last step, by the node's own clock."""
    return node.seen_unix_s + node.skew_s - rank.t_step_unix_s
