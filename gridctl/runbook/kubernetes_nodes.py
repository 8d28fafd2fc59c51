"""Decide whether a Kubernetes node is out of service, and what gridctl may do to it and its pods. Pure."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from gridagent.wire import NodeStatus
from gridctl.model.cluster.kubernetes import ClusterView, KubeJob, KubeNode, KubePod
from gridctl.model.cluster.scheduler import KUBERNETES, Allocation, SchedulerNode, Workload
from gridctl.model.fleet import ACTIVE_STATES, Node, active_ranks, jobs
from gridctl.ports.kubernetes.cordons import objection
from gridctl.runbook.scheduling import SchedulerView, is_signed
from gridctl.runbook.swap.pods import eviction_failure

#: Autoscalers empty a node under these taints, without a cordon. Most other taints only reserve a node.
_DRAIN_TAINTS = {
    "ToBeDeletedByClusterAutoscaler": "cluster-autoscaler",
    "karpenter.sh/disrupted": "karpenter",
    "karpenter.sh/disruption": "karpenter",
}
#: Taints that give notice of a spot node's end -> the time that is left then.
NOTICE_TAINTS_S = {
    "aws-node-termination-handler/spot-itn": 120.0,
    "cloud.google.com/impending-node-termination": 30.0,
    "gridctl/preempted": 30.0,
}
_OUT_TAINTS = (*_DRAIN_TAINTS, "node.kubernetes.io/out-of-service")


def scheduler_node(node: KubeNode, *, busy: bool = False) -> SchedulerNode:
    """Return the node in the terms that the schedulers share."""
    keys, cordon = {taint.key for taint in node.taints}, node.cordon
    taint = next((key for key in _OUT_TAINTS if key in keys), "")
    reason, by, theirs = "", "", objection(node)
    if cordon and theirs:
        reason, by = f"cordoned by {cordon.owner or 'someone else'}", cordon.owner
    elif taint:
        reason, by = f"tainted {taint}", _DRAIN_TAINTS.get(taint, "")
        theirs = f"{node.name} has someone else's taint {taint}"
    elif cordon:
        reason, by = cordon.reason, cordon.owner
    elif "Ready" in node.conditions and not node.ready:  # its pods are deleted within minutes
        reason = "not ready"
    return SchedulerNode(
        name=node.name,
        scheduler=KUBERNETES,
        out=bool(reason or cordon),
        closed=bool(cordon),
        draining=bool(cordon) or taint in _DRAIN_TAINTS,
        ours=not theirs and is_signed(reason),
        own_reason=node.hold.reason if node.hold else "",
        reason=reason,
        reason_by=by,
        busy=busy,
        why_not_drain=objection(node),
        why_not_resume="" if node.hold else objection(node) or f"{node.name} is not cordoned",
        why_not_work=theirs,
    )


def is_workload(pod: KubePod) -> bool:
    """Return whether a drain must get rid of the pod. Static pods and those of DaemonSets stay."""
    return bool(pod.node) and pod.live and not (pod.owner and pod.owner.kind in ("DaemonSet", "Node"))


def view_of(cluster: ClusterView) -> SchedulerView:
    """Return Kubernetes's part of the view."""
    busy = {pod.node for pod in cluster.pods.values() if pod.gpus and pod.live}
    nodes = (scheduler_node(node, busy=name in busy) for name, node in cluster.nodes.items())
    return SchedulerView(nodes, unknown={KUBERNETES: cluster.nodes_stale} if cluster.nodes_stale else {})


def workload(pod: KubePod, job: KubeJob | None) -> Workload:
    """Return a pod in the terms that the schedulers share."""
    why = why_pod_needed(pod, job)
    return Workload(
        scheduler=KUBERNETES,
        id=pod.uid,
        title=f"pod {pod.namespace}/{pod.name}",
        nodes=[pod.node],
        ending=pod.deleting,
        needs={pod.node: why} if why else {},
    )


def allocation(uid: str, name: str, job: KubeJob | None) -> Allocation:
    """Return a Job, which may be gone, in the terms that the schedulers share."""
    found = Allocation(scheduler=KUBERNETES, id=uid, name=name, may_requeue=True)
    if job is None or job.uid != uid or job.deleting:
        return replace(found, state="ended", why="was deleted", on_purpose=True)
    found = replace(found, grace_s=job.grace_s)
    if job.suspend:
        return replace(found, state="ended", why="was suspended", on_purpose=True)
    if job.state in ("Failing", "Failed"):
        return replace(found, state="ended", why=f"has failed ({job.reason})")
    return found


def why_pod_needed(pod: KubePod, job: KubeJob | None, ending: Sequence[KubePod] = ()) -> str:
    """Return why evicting the pod, on top of those that are `ending`, may fail its Job; else ""."""
    if not (job and pod.owner and job.uid == pod.owner.uid):
        return "it belongs to no Job that gridctl can read, so the effect of an eviction is unknown"
    return eviction_failure(job, [*ending, pod])


def pods_of(status: NodeStatus) -> set[str]:
    """Return the UIDs of the node's pods in which our ranks or spares run or have run."""
    groups = (status.ranks, status.spares, status.supervisors)
    return {process.seat.pod.uid for group in groups for process in group if process.seat.pod}


def why_pod_in_use(nodes: Mapping[str, Node], pod: KubePod) -> str:
    """Return why a rank may be in the pod, or on its way there; "" if all ranks are seen elsewhere."""
    node = nodes.get(pod.node)
    if node is None or not (node.reachable and node.status and node.status.complete):
        return "no agent reports what is running there"
    if not node.status.cordoned:
        return "the node's cordon was lifted"
    for rank in active_ranks(node):
        return f"rank {rank.rank} of {rank.job} is {rank.state} there"
    if any(spare.state not in ("parked", "spent") for spare in node.status.spares):
        return "a spare there is a standby, or is being claimed"
    whole = {
        job.name
        for job in jobs(nodes.values())
        if sum(rank.state in ACTIVE_STATES and rank.node != pod.node for rank in job.ranks) + len(job.absent)
        >= job.world_size
    }
    for task in node.status.supervisors:
        if task.seat.pod and task.seat.pod.uid == pod.uid:
            return "" if task.job in whole else f"not all ranks of {task.job} are seen on other nodes"
    return "its launcher does not report to the agent"
