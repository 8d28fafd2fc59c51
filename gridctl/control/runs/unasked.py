"""Apply a plan that nobody has asked for, and journal the ruling that allows it."""

import msgspec

from gridagent.job.evidence import rule
from gridagent.wire.rulings import Action, Evidence, Ruling
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.rollout import journal_rollout
from gridctl.errors import Refused
from gridctl.journal.rollout import needs_auto
from gridctl.journal.state import POLICY, JournalState
from gridctl.model.plans import Gate, Plan
from gridctl.model.records import Note
from gridctl.model.runs import Run


async def apply_by_policy(
    fleet: KnownFleet, runs: RunManager, plan: Plan, why: Evidence | str, **options: bool
) -> Run:
    """Start a plan's run, unless a freeze or the rollout forbids that. Raises `Refused`.

    A plan that stops ranks, or takes them back, needs evidence. Any other needs only a reason.
    `options` are those of `RunManager.apply`.
    """
    traits = plan.traits
    fleet.checks.may_start(plan.job)
    is_of_standby = traits.fences and isinstance(why, str)
    if needs_auto(plan) and not (traits.protects or traits.borrows or is_of_standby):
        journal_rollout(fleet)
        if unarmed := fleet.state.rollout.why_plan_waits(fleet.policy, plan):
            raise Refused("not-armed", unarmed)
    if isinstance(why, Evidence):
        ruling = rule(Action.ROLL_BACK if plan.repeats_steps else Action.RESTART, why)
        journal_ruling(fleet.state, plan.job, ruling, plan.id, plan.incident)
        if not ruling.acts:
            raise Refused("not-now", f"{plan.job} is left alone, since {ruling.why_not}")
        why = why.text
    elif traits.restarts or traits.rolls_back:
        raise Refused("not-armed", f"nothing shows that {plan.job} must be stopped")
    return await runs.apply(plan.id, Gate(digest=plan.digest, who=POLICY, reason=why, yes=True), **options)


def journal_ruling(state: JournalState, job: str, ruling: Ruling, occasion: str, incident: str = "") -> None:
    """Journal a ruling with its evidence, once for each `occasion`. Raises `Refused`.

    It names its incident only in its key, since the timeline has the action itself.
    """
    key = ["ruling", incident, occasion]
    state.write_once(Note(job=job, text=ruling.text, ruling=msgspec.to_builtins(ruling), key=key))
