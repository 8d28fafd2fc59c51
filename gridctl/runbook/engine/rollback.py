"""Decide whether a run can be rolled back, and explain what to do if not. Pure."""

from gridctl.errors import Refused
from gridctl.model.plans import Plan
from gridctl.runbook.engine.machine import RunState, committed, cutting


def check_not_past(state: RunState) -> None:
    """Raise `Refused` if a run has gone too far to be undone."""
    run, resume = state.run, f"`gridctl run resume {state.run}`"
    moved = state.plan.cuts
    if committed(state):
        text = "the ranks have moved" if moved else "what was to be destroyed is"
        back = ", and the way back is a new hand-over" if moved else "; there is no way back"
        raise Refused("boundary-past", f"run {run} is past its commit: {text}; {resume} ends it{back}")
    if cutting(state) and moved:
        raise Refused(
            "boundary-past",
            f"run {run} is in its cut, which ends by itself in a commit or an abort; if it is held,"
            f" {resume} finds out which",
        )
    if cutting(state):
        text = "may have destroyed already what it is to destroy; if it is held"
        raise Refused("boundary-past", f"run {run} {text}, {resume} goes on with what is seen")


def done(run: str, plan: Plan) -> Refused:
    """Return the refusal for undoing or resuming a run that is done."""
    if plan.runbook == "reset":
        return Refused("boundary-past", f"run {run} is done, and a reset has no way back")
    if not (plan.cuts and plan.moves):
        return Refused("boundary-past", f"run {run} is done ({plan.purpose}): only a new plan changes that")
    return Refused(
        "boundary-past",
        f"run {run} was committed and is done; the way back is a new hand-over: `gridctl swap plan` for the"
        f" node that has the ranks now, --to {plan.node}",
    )
