"""What `gridctl kube` and `gridctl doctor` show of a cluster. A stale view is refused, not shown."""

from collections import defaultdict

from gridagent.common.plural import plural
from gridctl.control.fleet.state import FleetState
from gridctl.errors import GridctlError, NoResponse
from gridctl.model.cluster.kubernetes import KubeJobRow, KubeNodeRow
from gridctl.model.fleet import active_ranks, join_names
from gridctl.ports.kubernetes.client import missing_permissions


async def node_rows(fleet: FleetState) -> list[KubeNodeRow]:
    """Return the cluster's nodes by name. Raises like `Cluster.check_current`."""
    cluster = fleet.kubernetes
    await cluster.check_current()
    jobs = defaultdict(set)
    for pod in cluster.pods.values():
        if pod.live and (job := cluster.job_of(pod)):
            jobs[pod.node].add(f"{job.namespace}/{job.name}")
    return [
        KubeNodeRow(node=node, enrolled=name in fleet.files.urls, jobs=sorted(jobs[name]))
        for name, node in sorted(cluster.nodes.items())
    ]


async def job_rows(fleet: FleetState) -> list[KubeJobRow]:
    """Return the cluster's Jobs by namespace and name. Raises like `Cluster.check_current`."""
    cluster = fleet.kubernetes
    await cluster.check_current()
    pods = cluster.pods_by_owner()
    ranks = (r for node in fleet.nodes.values() for r in active_ranks(node))
    training = defaultdict(set)
    for rank in ranks:
        if rank.seat.pod:
            training[rank.seat.pod.uid].add(rank.job)
    return [
        KubeJobRow(
            job=job,
            nodes=sorted({pod.node for pod in pods.get(job.uid, []) if pod.node}),
            training=sorted({name for pod in pods.get(job.uid, []) for name in training[pod.uid]}),
        )
        for _, job in sorted(cluster.jobs.items())
    ]


async def checks(fleet: FleetState) -> list[tuple[str, str]]:
    """Return the state and text of each check; none without `[kubernetes]`.

    The controller checks for `gridctl doctor`, because its credentials count.
    """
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
    if absent := fleet.files.urls.keys() - cluster.nodes.keys() - fleet.slurm.nodes.keys():
        found.append(
            ("warn", f"Kubernetes has no node {join_names(absent)}: enrol nodes by their names there")
        )
    for label in filter(None, [access.rack_label, *access.switch_labels]):
        if not any(label in node.labels for node in cluster.nodes.values()):
            found.append(("warn", f"no node has the label {label}: correct [kubernetes] in fleet.toml"))
    counts = f"{plural(len(cluster.nodes), 'node')} and {plural(len(cluster.jobs), 'Job')}"
    return found or [("ok", f"watching {counts}; no permission is missing")]
