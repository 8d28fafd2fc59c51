"""Kubernetes as a `Scheduler`, and the eviction of training pods that hold no rank any more."""

from collections.abc import Callable, Collection, Mapping
from functools import partial

from gridctl.control.fleet.state import FleetState
from gridctl.control.scheduler.interface import apply, refuse_if
from gridctl.errors import Refused
from gridctl.model.cluster.kubernetes import ClusterView, KubeJob, KubeNode, KubePod
from gridctl.model.cluster.scheduler import KUBERNETES, Allocation, SchedulerNode, Workload
from gridctl.model.plans import Gate
from gridctl.ports.kubernetes import cordons, shapes
from gridctl.ports.kubernetes.budgets import evict
from gridctl.ports.kubernetes.client import Kube, list_all
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.ports.kubernetes.shapes import pod_of
from gridctl.runbook.kubernetes_nodes import (
    allocation,
    is_workload,
    scheduler_node,
    view_of,
    why_pod_in_use,
    why_pod_needed,
    workload,
)
from gridctl.runbook.scheduling import SchedulerView


class KubernetesScheduler:
    """A drain is a taint. `check_leads` is called right before each write."""

    name = KUBERNETES
    away_code = "kubernetes-away"

    def __init__(self, cluster: Cluster, check_leads: Callable[[], None]) -> None:
        self._cluster = cluster
        self._kube = cluster.client
        self._check_leads = check_leads

    async def view(self, about: str = "") -> SchedulerView:
        found = await list_all(self._kube, "nodes", fields=about and f"metadata.name={about}")
        seen = ClusterView()
        seen.nodes = {node.name: node for node in (shapes.node_of(item, self._kube.access) for item in found)}
        seen.pods = {(pod.namespace, pod.name): pod for pod in await self._pods(about)}
        return view_of(seen)

    async def node(self, name: str) -> SchedulerNode | None:
        node = await self._kube.node(name)
        return scheduler_node(node) if node else None

    async def workloads(self, about: str = "") -> list[Workload]:
        return [workload(pod, await self._job_of(pod)) for pod in await self._pods(about) if is_workload(pod)]

    async def allocations(self, ids: Collection[str], known: Mapping[str, Allocation]) -> list[Allocation]:
        names = {uid: known[uid].name for uid in ids if uid in known and known[uid].name}
        names |= {j.uid: f"{j.namespace}/{j.name}" for j in self._cluster.jobs.values() if j.uid in ids}
        return [allocation(uid, name, await self._kube.job(*name.split("/"))) for uid, name in names.items()]

    async def drain(self, node: SchedulerNode, who: str, reason: str) -> None:
        refuse_if(node.why_not_drain)
        await cordons.cordon(self._kube, node.name, who, reason, lambda now: self._check(node, now))

    async def resume(self, node: SchedulerNode) -> None:
        refuse_if(node.why_not_resume)
        await cordons.uncordon(self._kube, node.name, lambda now: self._check(node, now))

    def _check(self, judged: SchedulerNode, now: KubeNode) -> None:
        if scheduler_node(now).own_reason != judged.own_reason:
            refuse_if(f"the cordon of {now.name} has just changed")
        self._check_leads()

    async def _pods(self, node: str) -> list[KubePod]:
        """The watch may cover only some namespaces."""
        fields = "status.phase!=Succeeded,status.phase!=Failed" + (node and f",spec.nodeName={node}")
        return [shapes.pod_of(item) for item in await list_all(self._kube, "pods", fields=fields)]

    async def _job_of(self, pod: KubePod) -> KubeJob | None:
        """The watch is good enough for a forecast. An eviction reads the Job again."""
        watched = pod.namespace in (self._kube.access.namespaces or [pod.namespace])
        if not (watched and pod.owner and pod.owner.kind == "Job"):
            return None
        return self._cluster.job_of(pod) or await self._kube.job(pod.namespace, pod.owner.name)


async def evict_idle(fleet: FleetState, node: str, uids: Collection[str], gate: Gate, incident: str) -> None:
    """Evict each of these pods that is not ending yet. Raises `Refused` if that could harm its job."""
    kube = fleet.kubernetes.client
    for pod in await kube.pods_on(node):
        if pod.uid not in uids or pod.deleting or not is_workload(pod):
            continue
        title = f"{pod.namespace}/{pod.name}"
        await evict(kube, pod, dry_run=True)  # waiting for a budget must not fill the journal
        if why := await why_job_fails(kube, pod) or why_pod_in_use(await fleet.poll.survey({node}), pod):
            raise Refused("not-idle", f"pod {title} is not evicted: {why}")
        change = f"{node}: pod {title} evicted", partial(evict, kube, pod)
        await apply(fleet, "kube-evict", change, gate, {"id": title, "node": node, "incident": incident})


async def why_job_fails(kube: Kube, pod: KubePod) -> str:
    """Return why evicting the pod now may fail its Job, or ""."""
    # The pods come first: one that is gone by then is in the Job's count, and one that is ending may not be.
    others = map(pod_of, await list_all(kube, "pods", pod.namespace))
    ending = [other for other in others if other.deleting and other.owner == pod.owner]
    return why_pod_needed(pod, await kube.job(pod.namespace, pod.owner.name) if pod.owner else None, ending)
