"""Identify machines by their serial numbers rather than their names. Pure."""

from collections import defaultdict
from collections.abc import Iterable, Mapping

from gridctl.model.fleet import Node, join_names
from gridctl.model.maintenance import Hardware, QuarantineCase


def hardware_of(serial: str, identities: Mapping[str, Mapping[str, str]]) -> Hardware:
    """Return the serials of the chassis and the devices, as far as they were reported."""
    serials = {
        device: identity.get("serial") or identity.get("uuid", "") for device, identity in identities.items()
    }
    return {part: value for part, value in {"chassis": serial, **serials}.items() if value}


def not_replaced(name: str, before: Hardware, now: Hardware, cases: Iterable[QuarantineCase]) -> str:
    """Return why the hardware does not look replaced, or "". Parts that only swap places do not count."""
    if not before.keys() & now.keys():
        return f"{name} reports no serial to compare: set `serial` in its agent.toml, or record a repair"
    new = {serial for part, serial in now.items() if part in before} - set(before.values())
    if not new:
        return f"{name} is the same machine with the same parts ({join_names(now.values())})"
    for case in cases:
        if again := new.intersection(case.hardware.values()):
            return f"{join_names(again)} in {name} comes from {case.node}, which is in quarantine"
    return ""


def renamed(cases: Iterable[QuarantineCase], nodes: Mapping[str, Node]) -> dict[str, str]:
    """Return the nodes that are a quarantined machine under another name, each with an explanation.

    A serial shared by several reachable nodes is a vendor's placeholder and is ignored.
    """
    nodes_by_serial = defaultdict(list)
    for node in nodes.values():
        if node.reachable and node.status:
            nodes_by_serial[node.status.serial].append(node.name)
    return {
        names[0]: f"{names[0]} is the machine {serial}, which is in quarantine as {case.node}"
        for case in cases
        if (serial := case.hardware.get("chassis")) and len(names := nodes_by_serial[serial]) == 1
        if names[0] != case.node
    }
