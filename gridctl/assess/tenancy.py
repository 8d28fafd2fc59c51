"""Tell a process's tenant from who runs it.

Its user comes from the node's kernel. Its Slurm job and its pod are only its own word, and are held against
the scheduler.
"""

from typing import NamedTuple

from gridagent.wire import DEFAULT_TENANT, PodRef
from gridctl.model.cluster.kubernetes import KubePod
from gridctl.model.cluster.slurm import SlurmJob
from gridctl.model.policy import Policy
from gridctl.model.security.attestation import MinVersions
from gridctl.model.security.tenants import UNKNOWN, Tenants


class Attribution(NamedTuple):
    """A tenant, and what it follows from; or `UNKNOWN`, and why."""

    tenant: str
    by: str


class Runner(NamedTuple):
    """Who runs a process, and where."""

    uid: int
    name: str
    node: str


def why_no_guests(policy: Policy) -> str:
    """Return why no state may go to another tenant's node; "" if an attested one may get it."""
    if not policy.allow_cross_tenant:
        return "policy.toml does not set allow_cross_tenant"
    if policy.attestation_mode != "require":
        return "policy.toml does not require attestation"
    if policy.attestation.min_versions == MinVersions():
        return "policy.toml has no [attestation.min_versions] by which to call it patched"
    return ""


def by_user(tenants: Tenants, runner: Runner) -> Attribution:
    """A user whom no tenant lists belongs to the default one."""
    return Attribution(tenants.of_user(runner.uid, runner.name), f"user {runner.name or runner.uid}")


def by_account(
    tenants: Tenants, runner: Runner, claimed: str, job: SlurmJob | None, *, moved: bool = False
) -> Attribution:
    """`job` is what Slurm lists under the `claimed` id. A rank that has `moved` may be outside its nodes."""
    if job is None:
        return Attribution(UNKNOWN, f"Slurm has not listed job {claimed[:40]!a}; see `gridctl slurm jobs`")
    if job.user_id != runner.uid:
        return Attribution(UNKNOWN, f"it claims Slurm job {job.id}, which is another user's")
    if runner.node not in job.nodes and not moved:
        return Attribution(UNKNOWN, f"it claims Slurm job {job.id}, which does not run on {runner.node}")
    tenant = tenants.owner("accounts", job.account)
    return Attribution(tenant, f"account {job.account}") if tenant else by_user(tenants, runner)


def by_namespace(tenants: Tenants, runner: Runner, claimed: PodRef, pod: KubePod | None) -> Attribution:
    """`pod` is what the API server lists under the `claimed` name.

    A pod chooses its uid, so its user never gives it a tenant.
    """
    name = ascii(f"{claimed.namespace}/{claimed.name}"[:320])
    if pod is None or (pod.uid, pod.node) != (claimed.uid, runner.node):
        why = f"Kubernetes has not listed the pod {name} on {runner.node}; see `gridctl kube jobs`"
        return Attribution(UNKNOWN, why)
    if pod.user_ids and runner.uid not in pod.user_ids:
        return Attribution(UNKNOWN, f"it claims the pod {name}, which runs as another user")
    tenant, user = tenants.owner("namespaces", pod.namespace) or DEFAULT_TENANT, by_user(tenants, runner)
    if user.tenant not in (tenant, DEFAULT_TENANT):
        return Attribution(UNKNOWN, f"{user.by} and namespace {pod.namespace} are of different tenants")
    return Attribution(tenant, f"namespace {pod.namespace}")
