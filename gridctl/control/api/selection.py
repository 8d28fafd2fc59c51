"""The nodes that a request names, by name, hostlist or pattern."""

from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.model.cluster import hostlist
from gridctl.model.cluster.name_patterns import matches, split


def select_nodes(fleet: FleetState, text: str) -> list[str]:
    """Return the names, or all. Raises `Refused` for a name that the fleet lacks."""
    fleet.refresh()
    nodes, chosen = fleet.nodes, set()
    for word in split(text):
        try:
            listed = [] if {"*", "?"} & set(word) else hostlist.expand(word)
        except ValueError as error:
            raise Refused("bad-request", str(error)) from None
        found = listed or [name for name in nodes if matches(word, name)] or [word]
        if missing := [name for name in found if name not in nodes]:
            raise Refused("unknown-node", f"the fleet has no node {missing[0][:60]!a}: see `gridctl nodes`")
        chosen.update(found)
    return sorted(chosen or nodes)
