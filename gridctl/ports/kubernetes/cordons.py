"""Hold nodes with a taint. A write names the version that was judged, so it cannot undo another's."""

from collections.abc import Callable
from typing import Any

import msgspec

from gridctl.errors import Refused
from gridctl.model.cluster.kubernetes import Cordon, KubeNode
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.errors import KubeRefused
from gridctl.ports.kubernetes.shapes import HOLD_TAINT, OWNER_ANNOTATION, REASON_ANNOTATION, node_of

_TRIES = 8
#: Called with the node before each write; raises to prevent it.
Check = Callable[[KubeNode], None]


def objection(node: KubeNode) -> str:
    """Return why gridctl must leave the node's cordon alone, or ""."""
    if node.cordon is None or node.cordon.ours:
        return ""
    by = f" ({node.cordon.owner})" if node.cordon.owner else ""
    return f"{node.name} was cordoned by someone else{by}, who must lift it: `kubectl uncordon {node.name}`"


async def cordon(kube: Kube, name: str, owner: str, reason: str, check: Check | None = None) -> KubeNode:
    """Hold the node, or reword our hold, and return it. Raises `Refused` if somebody else has cordoned it."""
    return await _set(kube, name, Cordon(ours=True, owner=owner[:256], reason=reason[:1024]), check)


async def uncordon(kube: Kube, name: str, check: Check | None = None) -> KubeNode:
    """End our hold, if any, and return the node. Somebody else's cordon stays; alone, it raises `Refused`."""
    return await _set(kube, name, None, check)


async def _set(kube: Kube, name: str, wanted: Cordon | None, check: Check | None) -> KubeNode:
    for _ in range(_TRIES):
        if (node := await kube.node(name)) is None:
            raise KubeRefused(404, f"Kubernetes has no node {name!a}")
        if (why := objection(node)) and (wanted or not node.hold):
            raise Refused("not-owner", why)
        if node.hold == wanted:
            return node
        if check:
            check(node)
        try:
            reply = await kube.call("patch", "nodes", name, body=_patch(node, wanted), shape=msgspec.Raw)
            return node_of(reply, kube.access)
        except KubeRefused as error:
            if error.status != 409:
                raise
    raise KubeRefused(409, f"node {name} keeps changing in Kubernetes; try again")


def _patch(node: KubeNode, wanted: Cordon | None) -> dict[str, Any]:
    """A patch replaces the whole list of taints."""
    taints = [taint for taint in node.taints if taint.key != HOLD_TAINT.key] + (
        [HOLD_TAINT] if wanted else []
    )
    spec: dict[str, Any] = {
        "taints": [{key: value for key, value in msgspec.to_builtins(t).items() if value} for t in taints]
    }
    if node.unschedulable and not objection(node):  # by an earlier release
        spec["unschedulable"] = None
    annotations = {OWNER_ANNOTATION: wanted and wanted.owner, REASON_ANNOTATION: wanted and wanted.reason}
    return {"metadata": {"resourceVersion": node.version, "annotations": annotations}, "spec": spec}
