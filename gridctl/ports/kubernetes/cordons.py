"""Cordon and uncordon nodes. A write names the version that was judged, so it cannot undo another's."""

from collections.abc import Callable
from typing import Any

import msgspec

from gridctl.errors import Refused
from gridctl.model.kubernetes import Cordon, KubeNode
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.errors import KubeRefused
from gridctl.ports.kubernetes.shapes import MANAGER, OWNER_ANNOTATION, REASON_ANNOTATION, node_of

_TRIES = 8
#: The server records who sets a field only on objects whose managedFields are not empty.
_FIRST_ENTRY = {
    "manager": MANAGER,
    "operation": "Update",
    "apiVersion": "v1",
    "fieldsType": "FieldsV1",
    "fieldsV1": {"f:spec": {"f:unschedulable": {}}},
}
#: Called with the node before each write; raises to prevent it.
Check = Callable[[KubeNode], None]


def objection(node: KubeNode) -> str:
    """Return why gridctl must leave the node's cordon alone, or ""."""
    if node.cordon is None or node.cordon.ours:
        return ""
    by = f" ({node.cordon.owner})" if node.cordon.owner else ""
    return f"{node.name} was cordoned by someone else{by}, who must lift it: `kubectl uncordon {node.name}`"


async def cordon(kube: Kube, name: str, owner: str, reason: str, check: Check | None = None) -> KubeNode:
    """Cordon the node, or reword our cordon, and return it. Raises `Refused` if it has someone else's."""
    return await _set(kube, name, Cordon(ours=True, owner=owner[:256], reason=reason[:1024]), check)


async def uncordon(kube: Kube, name: str, check: Check | None = None) -> KubeNode:
    """Lift our cordon, if any, and return the node. Raises `Refused` if it has someone else's."""
    return await _set(kube, name, None, check)


async def _set(kube: Kube, name: str, wanted: Cordon | None, check: Check | None) -> KubeNode:
    for _ in range(_TRIES):
        if (node := await kube.node(name)) is None:
            raise KubeRefused(404, f"Kubernetes has no node {name!a}")
        if why := objection(node):
            raise Refused("not-owner", why)
        if node.cordon == wanted:
            return node
        if check:
            check(node)
        # Writing the same value again would not make a left-over annotation ours, so it is removed first.
        step = None if node.cordon is None and node.cordon_annotated else wanted
        annotations = {OWNER_ANNOTATION: step and step.owner, REASON_ANNOTATION: step and step.reason}
        patch: dict[str, Any] = {
            "metadata": {"resourceVersion": node.version, "annotations": annotations},
            "spec": {"unschedulable": True if step else None},
        }
        if step and not node.tracked:
            patch["metadata"]["managedFields"] = [_FIRST_ENTRY]
        try:
            reply = await kube.call("patch", "nodes", name, body=patch, shape=msgspec.Raw)
            if step == wanted:
                return node_of(reply, kube.access)
        except KubeRefused as error:
            if error.status != 409:
                raise
    raise KubeRefused(409, f"node {name} keeps changing in Kubernetes; try again")
