"""Write node conditions and events."""

import hashlib
import time
from collections.abc import Iterable
from typing import Any

import msgspec

from gridctl.model.cluster.kubernetes import Condition, KubeNode
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.errors import KubeRefused
from gridctl.ports.kubernetes.permissions import EVENTS_NAMESPACE
from gridctl.ports.kubernetes.shapes import MANAGER


async def set_conditions(kube: Kube, node: KubeNode, conditions: Iterable[Condition]) -> bool:
    """Set these conditions and keep all others. Return False if the node has changed since, or is gone."""
    now, entries = _now(), []
    for condition in conditions:
        entries.append(msgspec.structs.asdict(condition) | {"lastHeartbeatTime": now})
        if (old := node.conditions.get(condition.type)) is None or old.status != condition.status:
            entries[-1]["lastTransitionTime"] = now
    patch = {"metadata": {"resourceVersion": node.version}, "status": {"conditions": entries}}
    try:
        await kube.call("patch", "nodes/status", node.name, body=patch, shape=msgspec.Raw)
    except KubeRefused as error:
        if error.status not in (404, 409):
            raise
        return False
    return True


def event_about(
    node: KubeNode, reason: str, message: str, *, warning: bool, occasion: str = ""
) -> dict[str, Any]:
    """Return the event of an occasion, or of this version of the node. A second post is harmless."""
    digest = hashlib.sha256(f"{node.uid} {occasion or node.version}".encode()).hexdigest()
    return {
        "metadata": {"name": f"{MANAGER}.{digest[:24]}"},
        "involvedObject": {"apiVersion": "v1", "kind": "Node", "name": node.name, "uid": node.uid},
        "type": "Warning" if warning else "Normal",
        "reason": reason,
        "message": "".join(char if char.isprintable() else " " for char in message[:1024]),
        "source": {"component": MANAGER},
        "count": 1,
    } | dict.fromkeys(("firstTimestamp", "lastTimestamp"), _now())


async def post_event(kube: Kube, event: dict[str, Any]) -> None:
    """Create the event unless it exists."""
    try:
        await kube.call("create", "events", namespace=EVENTS_NAMESPACE, body=event)
    except KubeRefused as error:
        if error.status != 409:
            raise


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
