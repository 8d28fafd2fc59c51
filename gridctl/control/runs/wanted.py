"""Look up the snapshots and checkpoints that a job should take."""

from gridctl.control.fleet.state import FleetState
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.model.fleet import Job
from gridctl.model.recovery.protection import ADVISED, CHECKPOINTS, RUNBOOK_OF, Wanted
from gridctl.runbook.lifetimes import resumes_by_itself
from gridctl.runbook.protection import by_policy


def tenant_of(tenancy: Tenancy, job: Job) -> str:
    """Return the tenant with which the journal labels the job's plans."""
    return job.tenant if tenancy.tenants else ""


def wanted_for(fleet: FleetState, job: Job) -> dict[str, Wanted]:
    """Return what an operator last set for the job's name, or else the policy's default, if there is one."""
    state, policy = fleet.state, fleet.policy
    tenant = tenant_of(fleet.tenancy, job)
    armed = not state.rollout.why_not_armed(policy, job.name, {rank.node for rank in job.ranks})
    found = {
        what: state.protection.remembered(tenant, job.name, what)
        or by_policy(policy, job.name, what, armed=armed)
        for what in RUNBOOK_OF
    }
    if resumes_by_itself(job):
        found[CHECKPOINTS] = found[CHECKPOINTS] or Wanted(ADVISED, "--auto-resume")
    return {what: wanted for what, wanted in found.items() if wanted}
