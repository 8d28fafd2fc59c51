"""Decide whether a run can be rolled back, and explain what to do if not. Pure."""

from gridctl.errors import Refused
from gridctl.model.plans import Plan
from gridctl.runbook.engine.machine import RunState, committed, in_commit_step


def check_can_roll_back(state: RunState) -> None:
    """Raise `Refused` if a run has gone too far to be undone."""
    run, resume = state.run, f"`gridctl run resume {state.run}`"
    moved = state.plan.has_cutover
    if committed(state):
        text = "the ranks have moved" if moved else "the destructive step has run"
        back = ", and only a new handover can reverse it" if moved else "; it cannot be undone"
        raise Refused("boundary-past", f"run {run} is past its commit: {text}; {resume} finishes it{back}")
    if in_commit_step(state) and moved:
        raise Refused(
            "boundary-past",
            f"run {run} is in its cutover, which commits or aborts automatically; if the run is held,"
            f" {resume} determines the outcome",
        )
    if in_commit_step(state):
        text = "may already have run its destructive step; if it is held"
        raise Refused("boundary-past", f"run {run} {text}, {resume} continues from the observed state")


def done(run: str, plan: Plan) -> Refused:
    """Return the refusal for undoing or resuming a run that is done."""
    if why := plan.traits.irreversible:
        return Refused("boundary-past", f"run {run} is done, and {why}")
    if not (plan.has_cutover and plan.moves):
        return Refused("boundary-past", f"run {run} is done ({plan.purpose}): make a new plan to change it")
    return Refused(
        "boundary-past",
        f"run {run} was committed and is done; to reverse it, start a new handover: `gridctl swap plan` for"
        f" the node that has the ranks now, with --to {plan.node}",
    )
