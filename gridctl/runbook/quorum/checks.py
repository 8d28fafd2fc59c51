"""The checks of a rejoin. Pure."""

from gridctl.model.fleet import ACTIVE_STATES, JobIndex, spares
from gridctl.runbook.engine.checks import Check, Context, Problem
from gridctl.runbook.quorum.selection import why_needed


def _can_spare(context: Context) -> Problem | None:
    """Check right before the stop that the job keeps its quorum without the replicas."""
    plan = context.plan
    job = JobIndex(context.nodes.values()).get(plan.job)
    if job is None or job.quorum is None:
        return Problem("job-lost", f"no agent reports {plan.job} any more; nothing was stopped")
    replicas = {job.quorum.replica_of(move.rank) for move in plan.moves}
    why = "" if replicas <= set(job.quorum.left_out) else why_needed(job, replicas)
    return Problem("stale-plan", f"{why}. Nothing was stopped") if why else None


def settled(context: Context, *, final: bool) -> Problem | None:
    """Infer how a rejoin ended whose call failed; None while that is unknown."""
    targets = [move.target for move in context.plan.moves]
    joined = {name for name, rank in context.ranks.items() if rank.state in (*ACTIVE_STATES, "finished")}
    if not (missing := [target for target in targets if target.session not in joined]):
        return Problem("committed", "the new processes hold their ranks")
    trying = {s.session for s in spares(context.nodes.values()) if s.state in ("specialising", "warm")}
    for target in missing:
        node = context.nodes.get(target.node)
        is_known = node and node.reachable and node.status and node.status.complete
        if is_known and (final or target.session not in trying):
            why = f" ({context.failure.text})" if context.failure else ""
            text = f"the spare on {target.node} did not join{why}; rank {target.rank} is still left out"
            return Problem("target-lost", text)
    return None


CHECKS: dict[str, Check] = {"quorum-holds": _can_spare}
