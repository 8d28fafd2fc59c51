"""The plans that move ranks off a drained node."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from gridctl.model.cluster.drains import NODE_DRAINED, Drain
from gridctl.model.fleet import Node
from gridctl.model.plans import Plan
from gridctl.model.runs import Incident, Run
from gridctl.runbook.engine import preconditions
from gridctl.runbook.scheduling import SchedulerView


def adapt_to_drain(plan: Plan, incident: Incident | None) -> Plan:
    """Drop the cordon from a drain's swap: the drain keeps ranks away, and ours would outlast it."""
    if incident is None or (incident.kind, incident.node) != (NODE_DRAINED, plan.node):
        return plan
    note = f"{incident.title}. This swap adds no cordon: the drain keeps ranks away until it is lifted"
    return replace(plan, steps=[s for s in plan.steps if s.name != "cordon"], notes=[*plan.notes, note])


def why_outdated(plan: Plan, nodes: Mapping[str, Node], view: SchedulerView, now_unix_s: float) -> str:
    """Return why a proposal must make way for a new one, or ""."""
    facts = preconditions.member_facts(plan.members, nodes)
    changed = preconditions.changes({k: v for k, v in plan.relied_on.items() if k in facts}, facts)
    barred = [view.why_barred(move.target.node, now_unix_s) for move in plan.moves]
    return next(filter(None, [*barred, *changed]), "")


def why_not_again(drain: Drain, job: str, ended: Iterable[tuple[Run, Plan]]) -> list[str]:
    """Return what, among the runs that have ended, leaves the job's swap to an operator."""
    found = []
    for run, plan in ended:
        if run.job != job or run.ended_unix_s < drain.since_unix_s or not plan.moves_job:
            continue
        if run.node == drain.node and run.state != "done":
            found.append(f"run {run.id} has tried it and ended as {run.state}")
        elif plan.request and plan.request.to == drain.node:
            found.append(f"{run.who} chose {drain.node} in run {run.id}")
    return found
