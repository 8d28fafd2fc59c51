"""Everything that the controller asks of the API server. The chart grants exactly this."""

from collections.abc import Iterator
from typing import NamedTuple

from gridctl.model.cluster.kubernetes import KubernetesAccess


class Permission(NamedTuple):
    """A rule of RBAC."""

    group: str
    resource: str
    verbs: tuple[str, ...]
    scope: str  #: "cluster", "jobs" (where training runs), "agents" (where they run) or EVENTS_NAMESPACE
    purpose: str
    name: str = ""  #: the only object that it is needed for; {} is the name of the agents' account


#: Nodes have no namespace, so their events go here.
EVENTS_NAMESPACE = "default"
READ = ("get", "list", "watch")
_ENROL = "enrol agents"

NEEDED = (
    Permission("", "nodes", READ, "cluster", "see nodes and their cordons"),
    Permission("", "nodes", ("patch",), "cluster", "cordon nodes"),
    Permission("", "nodes/status", ("patch",), "cluster", "report findings as node conditions"),
    Permission("", "events", ("create",), EVENTS_NAMESPACE, "report findings as events"),
    Permission("", "pods", READ, "jobs", "find the pods of ranks"),
    Permission("batch", "jobs", READ, "jobs", "read the failure policies of Jobs"),
    Permission("", "pods", ("list",), "cluster", "see whether a node is empty"),
    Permission("", "pods/eviction", ("create",), "jobs", "empty a node for maintenance"),
    Permission(
        "policy", "poddisruptionbudgets", ("list", "create", "patch", "delete"), "jobs", "guard ranks"
    ),
    Permission("authentication.k8s.io", "tokenreviews", ("create",), "cluster", _ENROL),
    Permission("", "pods", ("get",), "agents", _ENROL),
    Permission("", "configmaps", ("patch",), "agents", _ENROL, "{}-join"),
)

#: Resource -> its API group, or "". Every account may review its own access.
GROUPS = {"selfsubjectaccessreviews": "authorization.k8s.io"} | {p.resource: p.group for p in NEEDED}


def needed_by(access: KubernetesAccess) -> Iterator[tuple[Permission, str, str]]:
    """Yield each rule that these settings need, with a namespace and an object's name ("": all)."""
    agents, _, account = access.agent_account.partition("/")
    scopes = {"cluster": [""], "jobs": access.namespaces or [""], "agents": [agents]}
    for rule in NEEDED:
        if account or rule.purpose != _ENROL:
            for namespace in scopes.get(rule.scope, [rule.scope]):
                yield rule, namespace, rule.name.format(account)


def describe(verb: str, resource: str, namespace: str, rule: Permission | None = None) -> str:
    """Return e.g. "list jobs.batch in namespace ml (to read the failure policies of Jobs)"."""
    name = ".".join(filter(None, [resource, GROUPS.get(resource)]))
    where = f"in namespace {namespace}" if namespace else "cluster-wide"
    rules = [rule] if rule else [p for p in NEEDED if p.resource == resource and verb in p.verbs]
    return f"{verb} {name} {where}" + (f" (to {' or '.join(p.purpose for p in rules)})" if rules else "")
