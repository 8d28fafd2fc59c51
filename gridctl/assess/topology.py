"""Aggregate node readings by cooling zone and switch, and choose which nodes probe each other."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from gridagent.common.signals.values import number
from gridctl.model.cluster.topology import Place, Switch, Zone
from gridctl.model.fleet import Node, Sample


def places(
    nodes: Sequence[Node],
    samples: Mapping[str, Mapping[str, Sample]],
    switch_of: Mapping[str, str],
    switches: Iterable[Switch],
    zones: Iterable[Zone],
) -> Iterator[Place]:
    """Yield each node's location, with its power, cooling head-room and link load.

    `samples` is by node and device; `switch_of` maps a node to its switch. A node that reports no power is
    assumed to draw as much as the highest-drawing node of its zone.
    """
    reported = {node.name: samples[node.name] if node.reachable else {} for node in nodes}
    power_w = {name: _power_w(devices) for name, devices in reported.items()}
    links = {name: _links(devices) for name, devices in reported.items()}
    drawn_w: dict[str, list[float | None]] = defaultdict(list)
    carried: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for node in nodes:
        drawn_w[node.status.cooling_zone if node.status else ""].append(power_w[node.name])
        carried[switch_of.get(node.name, "")] += links[node.name]
    headroom_w = {
        zone.name: zone.capacity_w - sum(known) - max(known) * drawn_w[zone.name].count(None)
        for zone in zones
        if (known := [watts for watts in drawn_w[zone.name] if watts is not None])
    }
    uplink_gbps = {switch.name: switch.uplink_gbps for switch in switches}
    uplinks = {
        name: _share(switch_links, uplink_gbps.get(name)) for name, switch_links in carried.items() if name
    }
    for node in nodes:
        zone, switch = node.status.cooling_zone if node.status else "", switch_of.get(node.name, "")
        split = (
            device.removeprefix("gpu:")
            for device, sample in reported[node.name].items()
            if sample.values.get("mig_mode")
        )
        yield Place(
            node=node.name,
            rack=node.rack,
            nvlink_domain=node.status.nvlink_domain if node.status else "",
            switch=switch,
            cooling_zone=zone,
            power_w=power_w[node.name],
            headroom_w=headroom_w.get(zone),
            link_share=_share(links[node.name]),
            uplink_share=uplinks.get(switch),
            mig_gpus=[int(index) for index in split if index.isdecimal()],
        )


def pairs(nodes: Iterable[Node]) -> Iterator[tuple[Node, Node]]:
    """Yield probe pairs: a ring in each rack and one across racks, so about one probe covers each node."""
    racks = defaultdict(list)
    for node in sorted(nodes, key=lambda node: (node.rack, node.name)):
        racks[node.rack].append(node)
    for ring in (*racks.values(), [rack[0] for rack in racks.values()]):
        yield from zip(ring, [*ring[1:], ring[0]], strict=True) if ring[1:] else ()


def _power_w(devices: Mapping[str, Sample]) -> float | None:
    """Return a node's power draw at its supplies, or else the sum over its GPUs."""
    for kind, metric in (("", "in_w"), ("gpu:", "power_w")):
        readings = (
            number(sample.values.get(metric)) for device, sample in devices.items() if device.startswith(kind)
        )
        if known := [watts for watts in readings if watts is not None]:
            return sum(known)
    return None


def _links(devices: Mapping[str, Sample]) -> list[tuple[float, float]]:
    """Return (traffic, capacity) of each link in Gb/s."""
    return [
        (sample.traffic_gbps, rate_gbps)
        for sample in devices.values()
        if sample.traffic_gbps is not None and (rate_gbps := number(sample.values.get("rate_gbps")) or 0) > 0
    ]


def _share(links: Sequence[tuple[float, float]], capacity_gbps: float | None = None) -> float | None:
    return (
        sum(used for used, _ in links) / (capacity_gbps or sum(rate for _, rate in links)) if links else None
    )
