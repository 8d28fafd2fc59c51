"""The leaf switches of each node."""

from functools import lru_cache

from gridctl.control.fleet.state import FleetState
from gridctl.model.cluster.hostlist import expand
from gridctl.model.cluster.topology import Switch


def leaf_switches(fleet: FleetState) -> dict[str, tuple[str, ...]]:
    """Return node -> its switches in fleet.toml, or else its leaf according to Kubernetes or Slurm."""
    in_slurm = {name: tuple(node.switches[:1]) for name, node in fleet.slurm.nodes.items()}
    labelled = {name: (node.switches[0],) for name, node in fleet.kubernetes.nodes.items() if node.switches}
    return in_slurm | labelled | _configured(tuple(fleet.config.switch))


@lru_cache(maxsize=1)  # asked for at every tick, and hostlists are slow to expand
def _configured(switches: tuple[Switch, ...]) -> dict[str, tuple[str, ...]]:
    configured: dict[str, tuple[str, ...]] = {}
    for switch in switches:
        for name in expand(switch.nodes):
            configured[name] = (*configured.get(name, ()), switch.name)
    return configured
