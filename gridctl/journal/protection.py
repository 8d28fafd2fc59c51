"""Fold the journal into the snapshots and checkpoints that were last set for each job's name."""

from gridctl.model.plans import Plan
from gridctl.model.recovery.protection import RUNBOOK_OF, SNAPSHOTS, Wanted

_WHAT = {runbook: what for what, runbook in RUNBOOK_OF.items()}


class ProtectionRecords:
    """Kept by tenant, because a name may later be another tenant's. `policy_who` confirms automatic runs."""

    def __init__(self, policy_who: str) -> None:
        self._policy_who = policy_who
        self._by_operators: dict[tuple[str, str, str], Wanted] = {}
        self._by_policy: set[tuple[str, str, str]] = set()

    def take_done(self, plan: Plan, tenant: str, who: str) -> None:
        """Fold in a run that is done. `who` confirmed it."""
        if (what := _WHAT.get(plan.runbook)) is None or plan.request is None:
            return
        if who == self._policy_who:
            self._by_policy.add((tenant, plan.job, what))
        else:
            setting = plan.request.cadence if what == SNAPSHOTS else plan.request.schedule
            self._by_operators[tenant, plan.job, what] = Wanted(setting, who or "an operator")

    def remembered(self, tenant: str, job: str, what: str) -> Wanted | None:
        """Return what an operator last set. What was set before there were tenants holds for each."""
        return self._by_operators.get((tenant, job, what)) or self._by_operators.get(("", job, what))

    def set_by_policy(self, tenant: str, job: str, what: str) -> bool:
        """Return whether this home's controller has ever set it by itself."""
        return not self._by_policy.isdisjoint({(tenant, job, what), ("", job, what)})
