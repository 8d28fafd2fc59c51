"""What to do about a job whose loss has gone wrong: go back and repeat, and then skip the batch. Pure.

If the repeated steps go well, a device had made an error. If the loss goes wrong at the same step again, the
cause is that step's batch, or the update of the step before.
"""

from msgspec.structs import replace

from gridagent.wire.protection import BASELINE_STEPS
from gridagent.wire.rulings import Evidence, Ground
from gridctl.model.fleet import Job
from gridctl.model.policy import Policy
from gridctl.model.recovery.divergence import DIVERGED, LOSS_SPIKE, Case, Divergence
from gridctl.model.recovery.fixes import PERSON, WAIT, Fix
from gridctl.model.recovery.protection import table_for
from gridctl.model.runbooks import RESTART, ROLLBACK
from gridctl.model.runs import Incident

#: The most rollbacks before the job has got past its trouble, and in a day.
ROLLBACKS_MAX, ROLLBACKS_A_DAY_MAX = 6, 24


def may_roll_back(policy: Policy, job: str) -> bool:
    """Return whether the policy lets gridctl take a job back by itself."""
    return policy.unattended and table_for(policy.protect, job).divergence != "off"


def evidence_of(case: Case, job: Job, policy: Policy) -> Evidence:
    """Return what speaks for a rollback. Only weights that are not finite prove that the job is lost."""
    text = case.found[-1].text
    if any(rank.protection.bad_loss and rank.protection.bad_loss.has_bad_weights for rank in job.ranks):
        return Evidence(Ground.BAD_STATE, text)
    is_asked = table_for(policy.protect, job.name).divergence in ("page", "skip")
    return Evidence(Ground.HIGH_LOSS, text, is_allowed=is_asked)


def is_only_divergence(incident: Incident) -> bool:
    """Return whether an incident is about a loss, and holds no other fault and no person's doubt."""
    if incident.kind not in DIVERGED or incident.reopened_by or incident.members:
        return False
    if incident.decision.get("decision") == "swap_now":
        return False
    findings = (f for f in incident.findings if f.get("type") == "finding" and f.get("severity") != "info")
    return all(found.get("kind") in DIVERGED for found in findings)


def has_recurred(case: Case) -> bool:
    """Return whether the loss has gone wrong where it did before."""
    *earlier, last = case.found
    return any(one.good_step < last.step and last.good_step < one.step for one in earlier)


def _skip_was_in_vain(before: Divergence, after: Divergence) -> bool:
    is_next = after.step == before.step + 1 and before.step in after.skips
    return is_next and before.rank < 0 and after.rank < 0


def skips_to_try(case: Case) -> list[int] | None:
    """Return the steps to skip next; None if no skip is known that may help."""
    last = case.found[-1]
    if not (has_recurred(case) and last.is_exact):
        return None
    candidates = [sorted({*last.skips, last.step})]
    if _skip_was_in_vain(case.found[-2], last):
        # All ranks had a bad loss at once, so the update before had already spoilt the weights.
        innocent = last.step - 1
        candidates.insert(0, sorted({*last.skips, innocent - 1} - {innocent}))
    tried = [one.skips for one in case.found]
    return next((skips for skips in candidates if skips not in tried), None)


def fix_of(case: Case, job: Job, *, can_restart: bool) -> Fix:
    """Return the next rollback of a case, or what a person must do."""
    last = case.found[-1]
    if case.has_gone_back:
        return Fix(action=WAIT, text=f"wait until {job.name} has repeated step {last.step}")
    skips = skips_to_try(case)
    if has_recurred(case) and skips is None:
        text = f"the loss of {job.name} goes wrong near step {last.step} each time"
        return Fix(action=PERSON, text=f"{text}: fix its data or its learning rate, and start it again")
    # Where other ranks still had a usual loss, the weights were sound as that step began.
    sound_step = last.step if last.rank >= 0 and last.is_exact else last.good_step
    changed = set(last.skips).symmetric_difference(last.skips if skips is None else skips)
    before_step = min([sound_step, *changed])
    added = sorted(changed - set(last.skips))
    then = f"skip step {added[0]}" if added else "repeat the steps"
    fix = Fix(action=ROLLBACK, text="", job=job.name, before_step=before_step, skips=skips)
    rollback = replace(
        fix, text=f"return {job.name} to a snapshot from before step {before_step}, and {then}"
    )
    if last.kind == LOSS_SPIKE:  # new processes must learn the usual loss before they can see it jump
        before_step = max(0, min(before_step, last.good_step - BASELINE_STEPS))
    text = f"restart {job.name} from a checkpoint from before step {before_step}, and {then}"
    restart = replace(fix, action=RESTART, text=text, before_step=before_step)
    if job.replication:
        return replace(rollback, otherwise=restart if can_restart else None)
    if can_restart:
        return restart
    text = f"start {job.name} again from a checkpoint from before step {before_step}"
    return Fix(action=PERSON, text=text, command="gridctl checkpoint list")


def why_not_automatic(case: Case, fix: Fix, policy: Policy, job: str, rollbacks_today: int) -> str:
    """Return why a person must decide on a case's fix; "" if gridctl may carry it out."""
    table = table_for(policy.protect, job)
    if not fix.plans:
        return "the loss goes wrong there each time" if has_recurred(case) else "gridctl cannot take it back"
    if fix.skips is not None and table.divergence != "skip":
        return 'it has happened twice on the same batch, and only `divergence = "skip"` skips one unasked'
    if len(fix.skips or ()) > table.skips_max:
        return f"the job has skipped as many steps as skips_max allows ({table.skips_max})"
    if len(case.found) > ROLLBACKS_MAX:
        return f"the job has gone back {ROLLBACKS_MAX} times without getting past it"
    if rollbacks_today >= ROLLBACKS_A_DAY_MAX:
        return f"the job has gone back {ROLLBACKS_A_DAY_MAX} times within a day"
    return ""
