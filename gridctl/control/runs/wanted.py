"""Look up the snapshots and checkpoints that a job should take."""

from gridctl.control.fleet.state import FleetState
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.model.fleet import Job
from gridctl.model.recovery.budget import DEFAULT_BUDGET
from gridctl.model.recovery.protection import ADVISED, CHECKPOINTS, RUNBOOK_OF, SNAPSHOTS, Wanted, table_for
from gridctl.runbook.budget import can_take_slots
from gridctl.runbook.lifetimes import resumes_by_itself
from gridctl.runbook.protection import by_policy


def tenant_of(tenancy: Tenancy, job: Job) -> str:
    """Return the tenant with which the journal labels the job's plans."""
    return job.tenant if tenancy.tenants else ""


def wanted_for(fleet: FleetState, job: Job) -> dict[str, Wanted]:
    """Return what an operator last set for the job's name, or else the policy's default, if there is one."""
    state, policy = fleet.state, fleet.policy
    tenant = tenant_of(fleet.tenancy, job)
    armed = _is_armed(fleet, job)
    found = {
        what: state.protection.remembered(tenant, job.name, what)
        or by_policy(policy, job.name, what, armed=armed)
        for what in RUNBOOK_OF
    }
    if job.why_not_live:
        del found[SNAPSHOTS]
    elif job.attempts and not can_take_slots(job):
        budget = budget_for(fleet, job) or DEFAULT_BUDGET
        found[SNAPSHOTS] = found[SNAPSHOTS] or Wanted(ADVISED, "gridctl, since it has no slots", budget)
    if resumes_by_itself(job):
        found[CHECKPOINTS] = found[CHECKPOINTS] or Wanted(ADVISED, "--auto-resume", budget_for(fleet, job))
    return {what: wanted for what, wanted in found.items() if wanted}


def budget_for(fleet: FleetState, job: Job) -> float:
    """Return the share of the job's training time that its protection may take; 0: it has no budget."""
    policy = fleet.policy
    return table_for(policy.protect, job.name).budget(armed=policy.unattended and _is_armed(fleet, job))


def _is_armed(fleet: FleetState, job: Job) -> bool:
    nodes = {rank.node for rank in job.ranks}
    return not fleet.state.rollout.why_not_armed(fleet.policy, job.name, nodes)
