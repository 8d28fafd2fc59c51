"""Evict pods, which respects disruption budgets, unlike deleting them."""

from gridctl.model.cluster.kubernetes import KubePod
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.errors import KubeRefused


async def evict(kube: Kube, pod: KubePod, *, dry_run: bool = False) -> None:
    """Evict this pod, never a later one of its name. Raises `KubeRefused`, with 429 if a budget forbids."""
    body = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod.name, "namespace": pod.namespace},
        "deleteOptions": {"preconditions": {"uid": pod.uid}, "dryRun": ["All"] * dry_run},
    }
    try:
        await kube.call("create", "pods/eviction", pod.name, namespace=pod.namespace, body=body)
    except KubeRefused as error:
        if error.status != 404:
            raise
