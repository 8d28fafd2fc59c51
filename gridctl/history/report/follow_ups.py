"""List the tasks that are still open according to the journal. They may have been done outside gridctl."""

from collections.abc import Iterator, Sequence

from gridagent.common.journal import Record
from gridctl.history.report.facts import FollowUp
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.health.actions import RECOVER
from gridctl.model.records import Audit, RunRecord, StepRecord, parse
from gridctl.model.runs import ENDS, Incident, Run
from gridctl.runbook.engine.evidence import DESTROYED_BY, newest


def follow_ups(
    incident: Incident, runs: Sequence[Run], records: Sequence[Record], *, is_of_launch: bool = False
) -> Iterator[FollowUp]:
    """Yield follow-ups, most important first. `records` are those of the incident and of its node."""
    yield from _unfinished(incident, runs)
    yield from _cordons(records)
    # A launched job's nodes and controller end with it, and then take neither evidence nor a verdict.
    is_settled = is_of_launch and incident.state == "closed"
    yield from () if is_settled else _evidence(incident)
    for run in runs:
        for step in run.steps:
            problems = [str(v["problem"]) for v in step.values if isinstance(v, dict) and v.get("problem")]
            yield from (FollowUp(what=f"after run {run.id}: {problem}") for problem in problems)
    if not (is_settled or incident.verdict or incident.merged_into or incident.kind == NODE_DRAINED):
        verdict = f"gridctl incident close {incident.id} --verdict true-fault|false-alarm|unknown"
        yield FollowUp(what="the incident has no verdict yet", command=verdict)


def _unfinished(incident: Incident, runs: Sequence[Run]) -> Iterator[FollowUp]:
    for run in runs:
        if run.state not in ENDS:
            what = f"run {run.id} has not ended: {run.state}{f', {run.text}' if run.text else ''}"
            yield FollowUp(what=what, command=f"gridctl run show {run.id}")
        elif run.state == "failed":
            yield FollowUp(what=f"run {run.id} failed: {run.text}", command=f"gridctl run show {run.id}")
    must_evacuate = incident.decision.get("decision") == "swap_now"
    if must_evacuate and not any(run.state == "done" for run in runs) and incident.state == "open":
        is_stall = incident.decision.get("action") == RECOVER
        what = "no recovery" if is_stall else f"{incident.node} was to be evacuated, but no run"
        yield FollowUp(what=f"{what} has completed", command=f"gridctl fix {incident.id}")
    if incident.state == "open":
        owner = (
            f"; owner: {incident.assigned_to or incident.acked_by}"
            if incident.assigned_to or incident.acked_by
            else ""
        )
        yield FollowUp(what=f"the incident is open{owner}")


def _cordons(records: Sequence[Record]) -> Iterator[FollowUp]:
    """Yield a follow-up for each node that a run cordoned and nobody has uncordoned."""
    cordoned, left = dict[str, str](), dict[str, str]()  # node -> run, run -> the node that it evacuates
    for record in sorted(records, key=lambda record: record.seq):
        match parse(record.kind, record.data):
            case RunRecord(run=run, node=node) if node:
                left[run] = node
            case StepRecord(run=run, step="cordon", state="done") if run in left:
                cordoned[left[run]] = run
            case StepRecord(run=run, step="cordon", state="undone") if run in left:
                cordoned.pop(left[run], None)
            case Audit(what="uncordon", node=node):
                cordoned.pop(node or "", None)
    for node, run in cordoned.items():
        yield FollowUp(
            what=f"{node} has been cordoned since run {run}, and its repair is not confirmed",
            command=f"gridctl uncordon {node}",
        )


def _evidence(incident: Incident) -> Iterator[FollowUp]:
    if incident.members or incident.kind == NODE_DRAINED or newest(incident) is not None:
        return
    actions = (str(found.get("action")) for found in (incident.decision, *incident.findings))
    losing = next((action for action in actions if action in DESTROYED_BY), "")
    loses = f"; {losing} destroys {DESTROYED_BY[losing]}" if losing else ""
    yield FollowUp(what=f"no evidence was collected{loses}", command=f"gridctl collect {incident.id}")
