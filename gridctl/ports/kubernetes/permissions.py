"""Everything that the controller asks of the API server. The chart grants exactly this."""

from typing import NamedTuple


class Permission(NamedTuple):
    """A rule of RBAC."""

    group: str
    resource: str
    verbs: tuple[str, ...]
    scope: str  #: "cluster", "jobs" (the namespaces where training runs) or EVENTS_NAMESPACE
    purpose: str


#: Nodes have no namespace, so their events go here.
EVENTS_NAMESPACE = "default"
READ = ("get", "list", "watch")

NEEDED = (
    Permission("", "nodes", READ, "cluster", "see nodes and their cordons"),
    Permission("", "nodes", ("patch",), "cluster", "cordon nodes"),
    Permission("", "nodes/status", ("patch",), "cluster", "report findings as node conditions"),
    Permission("", "events", ("create",), EVENTS_NAMESPACE, "report findings as events"),
    Permission("", "pods", READ, "jobs", "find the pods of ranks"),
    Permission("batch", "jobs", READ, "jobs", "read the failure policies of Jobs"),
    Permission("authentication.k8s.io", "tokenreviews", ("create",), "cluster", "enrol agents"),
)

#: Resource -> its API group, or "". Every account may review its own access.
GROUPS = {"selfsubjectaccessreviews": "authorization.k8s.io"} | {p.resource: p.group for p in NEEDED}


def describe(verb: str, resource: str, namespace: str) -> str:
    """Return e.g. "list jobs.batch in namespace ml (to read the failure policies of Jobs)"."""
    name = ".".join(filter(None, [resource, GROUPS.get(resource)]))
    where = f"in namespace {namespace}" if namespace else "cluster-wide"
    purpose = next((f" (to {p.purpose})" for p in NEEDED if p.resource == resource and verb in p.verbs), "")
    return f"{verb} {name} {where}{purpose}"
