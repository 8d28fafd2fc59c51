"""Read a node's rack, switches and NVLink domain from its labels."""

from collections.abc import Iterable, Mapping

from gridctl.model.cluster.kubernetes import KubernetesAccess

_RACKS = ("gridctl/rack", "topology.kubernetes.io/rack")
_DOMAINS = (
    "nvidia.com/gpu.clique",
    "accelerator.topograph.run/domain",
    "network.topology.nvidia.com/accelerator",
)
#: Each from the leaf upwards: Topograph from 1.0 on and before, GKE, and EKS with four or three layers.
_SWITCHES = (
    [f"fabric.topograph.run/tier-{tier}" for tier in range(8)],
    [f"network.topology.nvidia.com/{tier}" for tier in ("leaf", "spine", "core")],
    [f"cloud.google.com/gce-topology-{tier}" for tier in ("subblock", "block")],
    [f"topology.k8s.aws/network-node-layer-{layer}" for layer in (4, 3, 2, 1)],
    [f"topology.k8s.aws/network-node-layer-{layer}" for layer in (3, 2, 1)],
)


def rack(labels: Mapping[str, str], access: KubernetesAccess) -> str:
    """Return the rack, or ""."""
    return _first(labels, [access.rack_label] if access.rack_label else _RACKS)


def switches(labels: Mapping[str, str], access: KubernetesAccess) -> list[str]:
    """Return the switches from the leaf upwards; none without a leaf, or a spine would pass for one."""
    for keys in [access.switch_labels] if access.switch_labels else _SWITCHES:
        if labels.get(keys[0]):
            return [labels[key] for key in keys if labels.get(key)]
    return []


def nvlink_domain(labels: Mapping[str, str]) -> str:
    """Return the NVLink domain, or ""."""
    return _first(labels, _DOMAINS)


def _first(labels: Mapping[str, str], keys: Iterable[str]) -> str:
    return next((labels[key] for key in keys if labels.get(key)), "")
