"""Evict the training pods that hold no rank any more from a cordoned node."""

from collections.abc import Collection
from functools import partial

from gridctl.control.fleet.state import FleetState
from gridctl.control.scheduler.changes import apply
from gridctl.errors import Refused
from gridctl.model.cluster.kubernetes import KubePod
from gridctl.model.plans import Gate
from gridctl.ports.kubernetes.budgets import evict
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.lists import list_all
from gridctl.ports.kubernetes.shapes import pod_of
from gridctl.runbook.kubernetes_nodes import is_workload, why_pod_in_use, why_pod_needed


async def evict_idle(fleet: FleetState, node: str, uids: Collection[str], gate: Gate, incident: str) -> None:
    """Evict each of these pods that is not ending yet. Raises `Refused` if that could harm its job."""
    kube = fleet.kubernetes.client
    for pod in await kube.pods_on(node):
        if pod.uid not in uids or pod.deleting or not is_workload(pod):
            continue
        title = f"{pod.namespace}/{pod.name}"
        await evict(kube, pod, dry_run=True)  # waiting for a budget must not fill the journal
        if why := await why_job_fails(kube, pod) or why_pod_in_use(await fleet.survey({node}), pod):
            raise Refused("not-idle", f"pod {title} is not evicted: {why}")
        change = f"{node}: pod {title} evicted", partial(evict, kube, pod)
        await apply(fleet, "kube-evict", change, gate, {"id": title, "node": node, "incident": incident})


async def why_job_fails(kube: Kube, pod: KubePod) -> str:
    """Return why evicting the pod now may fail its Job, or ""."""
    # The pods come first: one that is gone by then is in the Job's count, and one that is ending may not be.
    others = map(pod_of, await list_all(kube, "pods", pod.namespace))
    ending = [other for other in others if other.deleting and other.owner == pod.owner]
    return why_pod_needed(pod, await kube.job(pod.namespace, pod.owner.name) if pod.owner else None, ending)
