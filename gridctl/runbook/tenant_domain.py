"""Where a tenant's state may go, and why not elsewhere. Pure.

A tenant's domain is its own nodes and the shared ones.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from gridagent.wire import Blocker
from gridctl.model.fleet import WAITING, Job, Node, Rank, Spare, join_names, spares
from gridctl.model.security.tenants import REHEARSAL, UNKNOWN, Tenants


def is_foreign(tenant: str, node: Node) -> bool:
    """Return whether the node is another tenant's. A rehearsal tests whichever nodes the operator names."""
    return node.tenant not in ("", tenant) and tenant != REHEARSAL


def why_not_on(tenant: str, node: Node, *, encrypted: bool = True) -> str:
    """Return why the tenant's state may not go to the node, to follow its name; "" if it may."""
    if not is_foreign(tenant, node):
        return ""
    why = node.guests_barred
    if not why and not (node.status and node.status.attestation == "attested"):
        why = "it is not attested with the minimum versions (`gridctl attest status`)"
    if not why and not encrypted:
        why = "the state would not be encrypted"
    return why and f"belongs to tenant {node.tenant}, not {tenant}, and {why}"


def barred(
    tenant: str, names: Iterable[str], nodes: Mapping[str, Node], *, encrypted: bool = True
) -> dict[str, str]:
    """Return `why_not_on` for those of the nodes that may not get the tenant's state."""
    return {name: why for name in names if (why := why_not_on(tenant, nodes[name], encrypted=encrypted))}


def why_unknown(job: Job) -> str:
    """Return why the job has no tenant, or ""."""
    if job.tenant != UNKNOWN:
        return ""
    for rank in job.ranks:
        if rank.protection.tenant == UNKNOWN:
            return f"the tenant of {job.name} is unknown: rank {rank.rank}: {rank.protection.tenant_by}"
    return f"several tenants run ranks under the name {job.name}: give each job its own (--job)"


def job_blockers(job: Job) -> Iterator[Blocker]:
    """Yield a blocker if it is unknown whose state would move."""
    if why := why_unknown(job):
        yield Blocker(code="no-tenant", text=why, fatal=True)


def why_not_load(tenants: Tenants, job: Job, what: str, owner: str) -> str:
    """Return why a job may not load `what`, which is under the key of `owner`; "" if it may."""
    if not tenants or tenants.may_restore(job.tenant, owner):
        return ""
    verb = "change" if job.tenant in tenants.by_name else "add"
    return (
        f"{what} belongs to tenant {owner}, and job {job.name} to {job.tenant}: it can be loaded only after"
        f" an admin's `gridctl tenant {verb} {job.tenant} --restores-from {owner}`"
    )


def why_no_rollback(tenants: Tenants, job: Job) -> str:
    """Return why a job may not load the snapshots that its ranks name as theirs, or ""."""
    if not (order := job.replication) or not order.escrow:
        return ""
    return why_not_load(tenants, job, f"snapshot series {order.series}", order.tenant)


def node_blockers(tenant: str, nodes: Iterable[Node], advice: str) -> Iterator[Blocker]:
    """Yield a blocker for each node that may not get the tenant's state."""
    for node in nodes:
        if why := why_not_on(tenant, node):
            yield Blocker(code="other-tenant", text=f"{node.name} {why}: {advice}", fatal=True)


def owner_blocker(tenant: str, ranks: Sequence[Rank], spare: Spare) -> Blocker | None:
    """Return the blocker of a spare that may serve only another tenant."""
    # A standby has its rank's state, also if their job has since been assigned to another tenant.
    follows = spare.following and any(rank.session == spare.following.leader for rank in ranks)
    if (why := _why_not_serve(tenant, spare)) and not follows:
        return Blocker(code="other-tenant", text=f"{why}: park a new one", fatal=True)
    return None


def spare_blockers(tenant: str, ranks: Sequence[Rank], spare: Spare, node: Node) -> Iterator[Blocker]:
    """Yield what keeps a spare from taking one of the tenant's ranks."""
    if foreign := owner_blocker(tenant, ranks, spare):
        yield foreign
    yield from node_blockers(tenant, [node], f"park a spare on a shared node or one of {tenant}")


def spare_notes(tenant: str, chosen: Sequence[Spare], nodes: Mapping[str, Node]) -> Iterator[str]:
    """Yield which spares were passed over for their tenant, and where state leaves the domain."""
    targets = {spare.node for spare in chosen}
    others = (node for node in nodes.values() if chosen and node.name not in targets)
    waiting = [spare for spare in spares(others) if spare.state in WAITING]
    reasons = {spare.node: why_not_on(tenant, nodes[spare.node]) for spare in waiting}
    yield from _grouped("no spare is used", reasons)
    yield from sorted({_why_not_serve(tenant, spare) for spare in waiting if not reasons[spare.node]} - {""})
    for name in sorted(name for name in targets if is_foreign(tenant, nodes[name])):
        yield (
            f"{name} belongs to tenant {nodes[name].tenant}: allow_cross_tenant lets the state go there,"
            " encrypted, once the node is attested and has the minimum versions. In the rank's memory it is"
            " plaintext"
        )


def holder_notes(what: str, tenant: str, names: Iterable[str], nodes: Mapping[str, Node]) -> Iterator[str]:
    """Yield which of a job's nodes keep no copies of `what`, and which do so outside the domain."""
    foreign = {name for name in names if is_foreign(tenant, nodes[name])}
    reasons = barred(tenant, foreign, nodes)
    yield from _grouped(f"no {what} of other nodes are kept", reasons)
    if allowed := foreign - reasons.keys():
        yield f"allow_cross_tenant lets encrypted {what} go to {join_names(allowed)}, of another tenant"


def _why_not_serve(tenant: str, spare: Spare) -> str:
    if spare.tenant in ("", tenant):
        return ""
    whose = "an unknown" if spare.tenant == UNKNOWN else "another"
    # Its node is not named: whoever reads this may be limited to a tenant, and sees no spares of others.
    return f"a spare of {whose} tenant cannot be used, since a spare process never serves a second one"


def _grouped(what: str, reasons: Mapping[str, str]) -> Iterator[str]:
    by_reason = defaultdict(list)
    for name, why in reasons.items():
        by_reason[why].append(name)
    for why, names in sorted(by_reason.items()):
        if why:
            yield f"{what} on {join_names(names)}: {'each' if names[1:] else 'it'} {why}"
