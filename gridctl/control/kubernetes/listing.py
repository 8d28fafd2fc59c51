"""The rows of `gridctl kube nodes` and `gridctl kube jobs`. A stale view is refused, not shown."""

from collections import defaultdict

from gridctl.control.fleet.state import FleetState
from gridctl.model.cluster.kubernetes import KubeJobRow, KubeNodeRow
from gridctl.model.fleet import active_ranks


async def node_rows(fleet: FleetState) -> list[KubeNodeRow]:
    """Return the cluster's nodes by name. Raises like `Cluster.check_current`."""
    cluster = fleet.kubernetes
    await cluster.check_current()
    jobs = defaultdict(set)
    for pod in cluster.pods.values():
        if pod.live and (job := cluster.job_of(pod)):
            jobs[pod.node].add(f"{job.namespace}/{job.name}")
    return [
        KubeNodeRow(node=node, enrolled=name in fleet.urls, jobs=sorted(jobs[name]))
        for name, node in sorted(cluster.nodes.items())
    ]


async def job_rows(fleet: FleetState) -> list[KubeJobRow]:
    """Return the cluster's Jobs by namespace and name. Raises like `Cluster.check_current`."""
    cluster = fleet.kubernetes
    await cluster.check_current()
    pods, ranks = cluster.pods_by_owner(), (r for node in fleet.nodes.values() for r in active_ranks(node))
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
