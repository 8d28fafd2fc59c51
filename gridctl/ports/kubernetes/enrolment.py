"""Review the token of an agent's pod, and publish what that pod needs to verify the controller."""

from typing import Any, NamedTuple

from gridctl.errors import GridctlError, Refused
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.errors import KubeRefused

#: A token for this audience is worthless at the API server, and a token for the API server is worthless here.
AUDIENCE = "gridctl"


class NotAnAgent(GridctlError):
    """The token does not belong to a live pod of the agents' service account."""


class AgentPod(NamedTuple):
    """A pod as the API server, not the pod itself, describes it."""

    name: str  #: NAMESPACE/NAME
    node: str
    addresses: list[str]


async def agent_pod(kube: Kube, token: str) -> AgentPod:
    """Return the pod that holds a token. Raises `NotAnAgent`, or another error while that is unknown."""
    namespace, _, account = kube.access.agent_account.partition("/")
    if not token:
        raise NotAnAgent("the service-account token is empty")
    body = {"spec": {"token": token, "audiences": [AUDIENCE]}}
    status = (await kube.call("create", "tokenreviews", body=body)).get("status", {})
    # An authenticator that knows no audiences accepts the token without naming ours.
    if not status.get("authenticated") or AUDIENCE not in status.get("audiences", []):
        why = status.get("error", "it is not valid")
        raise NotAnAgent(f"Kubernetes rejects the token for the audience {AUDIENCE}: {why}")
    if (user := status["user"]["username"]) != f"system:serviceaccount:{namespace}:{account}":
        raise NotAnAgent(f"the token belongs to {user}, not to the agents' account {namespace}/{account}")
    extra = status["user"].get("extra", {})
    name, uid = (extra.get(f"authentication.kubernetes.io/pod-{key}", [""])[0] for key in ("name", "uid"))
    if not name:
        raise NotAnAgent("the token is not bound to a pod: use a projected service-account token")
    pod = await _read(kube, "pods", name, namespace)
    if not pod or pod["metadata"]["uid"] != uid or pod["status"].get("phase") in ("Succeeded", "Failed"):
        raise NotAnAgent(f"the token's pod {namespace}/{name} has ended")  # reviews are cached for a while
    node, addresses = pod["spec"].get("nodeName"), [entry["ip"] for entry in pod["status"].get("podIPs", [])]
    if not (node and addresses):
        raise Refused("not-now", f"Kubernetes reports no address of pod {namespace}/{name} yet")
    return AgentPod(f"{namespace}/{name}", node, addresses)


async def node_addresses(kube: Kube, name: str) -> list[str]:
    """Return a node's addresses; none if it was deleted."""
    node = await _read(kube, "nodes", name, "")
    return [entry["address"] for entry in node.get("status", {}).get("addresses", [])]


async def publish(kube: Kube, ca_pem: str, urls: str) -> None:
    """Fill the ConfigMap that the agents' pods mount. The chart owns it, so it ends with the fleet."""
    namespace, _, account = kube.access.agent_account.partition("/")
    body = {"data": {"ca.crt": ca_pem, "url": urls}}
    await kube.call("patch", "configmaps", f"{account}-join", namespace=namespace, body=body)


async def _read(kube: Kube, resource: str, name: str, namespace: str) -> dict[str, Any]:
    try:
        return dict(await kube.call("get", resource, name, namespace=namespace))
    except KubeRefused as error:
        if error.status == 404:
            return {}
        raise
