"""What `gridctl doctor` says about Kubernetes. The controller checks, because its credentials count."""

from gridagent.common.plural import plural
from gridctl.control.fleet.state import FleetState
from gridctl.errors import GridctlError, NoResponse
from gridctl.model.fleet import join_names
from gridctl.ports.kubernetes.access_review import missing_permissions


async def checks(fleet: FleetState) -> list[tuple[str, str]]:
    """Return the state and text of each check; none without `[kubernetes]`."""
    if (access := fleet.config.kubernetes) is None:
        return []
    cluster = fleet.kubernetes
    try:
        missing = await missing_permissions(cluster.client, read_only=bool(fleet.read_only))
    except GridctlError as error:
        return [("unknown" if isinstance(error, NoResponse) else "fail", str(error))]
    found = [
        ("fail", f"the controller lacks the permission to {text}: grant it in its role") for text in missing
    ]
    await cluster.settled()
    if cluster.stale:
        return found or [("unknown", cluster.stale)]
    if absent := fleet.urls.keys() - cluster.nodes.keys() - fleet.slurm.nodes.keys():
        found.append(
            ("warn", f"Kubernetes has no node {join_names(absent)}: enrol nodes by their names there")
        )
    for label in filter(None, [access.rack_label, *access.switch_labels]):
        if not any(label in node.labels for node in cluster.nodes.values()):
            found.append(("warn", f"no node has the label {label}: correct [kubernetes] in fleet.toml"))
    counts = f"{plural(len(cluster.nodes), 'node')} and {plural(len(cluster.jobs), 'Job')}"
    return found or [("ok", f"watching {counts}; no permission is missing")]
