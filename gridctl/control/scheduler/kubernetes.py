"""Kubernetes as a `Scheduler`."""

from collections.abc import Callable, Collection, Mapping

from gridctl.control.scheduler.interface import refuse_if
from gridctl.model.cluster.kubernetes import ClusterView, KubeJob, KubeNode, KubePod
from gridctl.model.cluster.scheduler import KUBERNETES, Allocation, SchedulerNode, Workload
from gridctl.ports.kubernetes import cordons, shapes
from gridctl.ports.kubernetes.cluster import Cluster
from gridctl.ports.kubernetes.lists import list_all
from gridctl.runbook.kubernetes_nodes import allocation, is_workload, scheduler_node, view_of, workload
from gridctl.runbook.scheduling import SchedulerView


class KubernetesScheduler:
    """A drain is a taint. `check_leads` is called right before each write."""

    name, away_code = KUBERNETES, "kubernetes-away"

    def __init__(self, cluster: Cluster, check_leads: Callable[[], None]) -> None:
        self._cluster, self._kube, self._check_leads = cluster, cluster.client, check_leads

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
