"""A machine is known by its serials, not by its name. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from gridctl.model.fleet import Node, several
from gridctl.model.maintenance import Case, Hardware


def hardware_of(serial: str, identities: Mapping[str, Mapping[str, str]]) -> Hardware:
    """As far as it has told."""
    told = {device: its.get("serial") or its.get("uuid", "") for device, its in identities.items()}
    return {part: its for part, its in {"chassis": serial, **told}.items() if its}


def not_replaced(name: str, before: Hardware, now: Hardware, cases: Iterable[Case]) -> str:
    """Why nobody should believe that hardware was replaced; "": some was. Parts that swap places were not."""
    if not before.keys() & now.keys():
        return f"{name} tells no serial to compare: write `serial` into its agent.toml, or call it a repair"
    new = {its for part, its in now.items() if part in before} - set(before.values())
    if not new:
        return f"{name} is the same machine with the same parts ({several(now.values())})"
    for case in cases:
        if again := new.intersection(case.hardware.values()):
            return f"{several(again)} in {name} comes from {case.node}, which is in quarantine"
    return ""


def renamed(cases: Iterable[Case], nodes: Mapping[str, Node]) -> dict[str, str]:
    """Nodes that are a machine in quarantine under another name, and that in words.

    A serial that several have which answer is a maker's placeholder, and says nothing.
    """
    bearers = defaultdict(list)
    for node in nodes.values():
        if node.reachable and node.status:
            bearers[node.status.serial].append(node.name)
    return {
        names[0]: f"{names[0]} is the machine {serial}, which is in quarantine as {case.node}"
        for case in cases
        if (serial := case.hardware.get("chassis")) and len(names := bearers[serial]) == 1
        if names[0] != case.node
    }
