"""List objects page by page."""

import msgspec

from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.shapes import Reply
from gridctl.ports.kubernetes.watch import PAGE


async def list_all(kube: Kube, resource: str, namespace: str = "", fields: str = "") -> list[msgspec.Raw]:
    """Return the objects that match the field selector, as they are now."""
    found: list[msgspec.Raw] = []
    params = {"limit": str(PAGE), "fieldSelector": fields}
    while True:
        page: Reply = await kube.call("list", resource, namespace=namespace, params=params, shape=Reply)
        found += page.items or []
        if not page.metadata.more:
            return found
        params["continue"] = page.metadata.more
