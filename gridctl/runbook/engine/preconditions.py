"""The facts that a plan relies on, as a flat table, and how they have changed since.

The lease's fence is not among them: if another controller acts, the agents refuse the older one.
"""

from collections.abc import Iterable, Mapping

from gridagent.wire import Member, SessionReport
from gridctl.model.fleet import Node, ranks_of, spares

#: Among the facts of a report.
REPLACED_TENSOR = "replaced tensor"


def member_facts(members: Iterable[Member], nodes: Mapping[str, Node]) -> dict[str, str]:
    """Return the session, generation and state of each member, and the facts of their nodes."""
    facts: dict[str, str] = {}
    for member in members:
        facts |= node_facts(member.node, nodes)
        node = nodes.get(member.node)
        if node and node.status and node.reachable:
            facts[member_key(member)] = _process(member, node)
    return facts


def member_key(member: Member) -> str:
    """Return the name of a member's fact. A job may have several idle runners, which all have rank -1."""
    is_idle = member.role == "survivor" and member.rank < 0
    return f"idle runner {member.session}" if is_idle else f"{member.role} of rank {member.rank}"


def node_facts(name: str, nodes: Mapping[str, Node]) -> dict[str, str]:
    """Return a node's identity and boot id, and its cordon, quarantine, attestation and freezes."""
    node = nodes.get(name)
    if node is None or node.status is None or not node.reachable:
        return {f"node {name}": "no answer"}
    status = node.status
    tenant = node.tenant and f", {'only for' if node.guests_barred else 'of'} tenant {node.tenant}"
    return {
        f"node {name}": f"serial {status.serial}, boot {status.boot_id}, {node.url}{tenant}",
        f"cordon of {name}": f"{status.cordon_owner or 'somebody'}" if status.cordoned else "no",
        f"quarantine of {name}": "yes" if status.quarantined else "no",
        f"attestation of {name}": status.attestation,
        f"freeze on {name}": ", ".join(sorted(status.frozen)) or "no",
    }


def report_facts(report: SessionReport) -> dict[str, str]:
    """Return the facts in a rank's report that must not change before the boundary."""
    facts = {f"rank {report.rank} fact {key}": value for key, value in sorted(report.facts.items())}
    if report.replaced_tensor:
        facts[REPLACED_TENSOR] = report.replaced_tensor
    return {
        **facts,
        f"rank {report.rank} inventory": report.inventory,
        f"rank {report.rank} buckets": report.buckets,
        f"rank {report.rank} groups": " | ".join(report.groups),
    }


def changes(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Return one line for every fact of `before` that differs in `now`."""
    return [
        f"{key}: was {value or 'none'}, is {now.get(key, '') or 'none'}"
        for key, value in before.items()
        if now.get(key, "") != value
    ]


def _process(member: Member, node: Node) -> str:
    for runner in node.status.runners if node.status else ():
        if runner.id == member.session and not runner.gone:
            return f"runner {runner.id} of {runner.job}, attempt {runner.attempt}"
    for rank in ranks_of(node):
        if rank.session == member.session:
            tenant = rank.protection.tenant_by and f", tenant {rank.protection.tenant}"
            return f"session {rank.session} of {rank.job}, epoch {rank.epoch}, {rank.state}{tenant}"
    for spare in spares([node]):
        if spare.session == member.session:
            return f"session {spare.session}, {spare.state}" + (spare.tenant and f", tenant {spare.tenant}")
    return "gone"
