"""Journal a drain's course. Each function raises `Refused`, and may be called again after a crash."""

import time

from msgspec.structs import replace

from gridctl.journal.state import POLICY, JournalState, close_incident, open_incident
from gridctl.model.cluster.drains import DRAIN_WAIT, NODE_DRAINED, Drain
from gridctl.model.plans import Plan
from gridctl.model.records import DrainWaitAudit, Note


def enter(journal: JournalState, drain: Drain, state: str, text: str) -> None:
    """Record a new state. The audit record comes last, since it is what makes the change final."""
    if state == "begun" and drain.incident and journal.incidents.get(drain.incident) is None:
        open_incident(journal, drain.incident, NODE_DRAINED, drain.node, "", drain.title)
    if state in ("lifted", "vacated") and drain.incident:
        for plan in journal.claims(time.time()).plans:
            if plan.incident == drain.incident:
                withdraw(journal, plan, text)
        close_incident(
            journal, drain.incident, f"{'the drain' if state == 'lifted' else drain.node} is {state}"
        )
    audit = DrainWaitAudit(what=DRAIN_WAIT, node=drain.node, scheduler=drain.scheduler, state=state)
    journal.write(replace(audit, incident=drain.incident, who=POLICY, reason=drain.title, text=text))


def withdraw(journal: JournalState, plan: Plan, why: str) -> None:
    """Make a plan impossible to apply, which frees its spare."""
    text = f"plan {plan.id} is withdrawn: {why}"
    journal.write(Note(incident=plan.incident, withdrawn_plan=plan.id, text=text))


def note_once(journal: JournalState, drain: Drain, about: str, text: str) -> None:
    """Add a line to the drain's incident, unless it has one `about` this."""
    journal.write_once(Note(incident=drain.incident, text=text, key=[DRAIN_WAIT, drain.incident, about]))
