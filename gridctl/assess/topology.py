"""What nodes' readings add up to in their zones and switches, and who measures the way to whom."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from gridagent.signals.values import number
from gridctl.model.fleet import Node, Sample
from gridctl.model.topology import Place, Switch, Zone


def places(
    nodes: Sequence[Node],
    samples: Mapping[str, Mapping[str, Sample]],
    plugged: Mapping[str, str],
    switches: Iterable[Switch],
    zones: Iterable[Zone],
) -> Iterator[Place]:
    """`samples`: by node and device; `plugged`: node -> switch. A node that tells no power is taken to draw
    as much as the hottest of its zone."""
    told = {node.name: samples[node.name] if node.reachable else {} for node in nodes}
    power_w = {name: _power_w(its) for name, its in told.items()}
    links = {name: _links(its) for name, its in told.items()}
    drawn_w: dict[str, list[float | None]] = defaultdict(list)
    carried: dict[str, list[tuple[float, float]]] = defaultdict(list)
    for node in nodes:
        drawn_w[node.status.cooling_zone if node.status else ""].append(power_w[node.name])
        carried[plugged.get(node.name, "")] += links[node.name]
    headroom_w = {
        zone.name: zone.capacity_w - sum(known) - max(known) * drawn_w[zone.name].count(None)
        for zone in zones
        if (known := [its for its in drawn_w[zone.name] if its is not None])
    }
    uplink_gbps = {switch.name: switch.uplink_gbps for switch in switches}
    uplinks = {name: _share(its, uplink_gbps.get(name)) for name, its in carried.items() if name}
    for node in nodes:
        zone, switch = node.status.cooling_zone if node.status else "", plugged.get(node.name, "")
        split = (
            device.removeprefix("gpu:")
            for device, its in told[node.name].items()
            if its.values.get("mig_mode")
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
    """A ring within each rack, and one over the racks: every node is measured, by about one probe."""
    racks = defaultdict(list)
    for node in sorted(nodes, key=lambda its: (its.rack, its.name)):
        racks[node.rack].append(node)
    for ring in (*racks.values(), [its[0] for its in racks.values()]):
        yield from zip(ring, [*ring[1:], ring[0]], strict=True) if ring[1:] else ()


def _power_w(devices: Mapping[str, Sample]) -> float | None:
    """At its supplies; else that of its GPUs."""
    for kind, metric in (("", "in_w"), ("gpu:", "power_w")):
        told = (number(its.values.get(metric)) for device, its in devices.items() if device.startswith(kind))
        if known := [watts for watts in told if watts is not None]:
            return sum(known)
    return None


def _links(devices: Mapping[str, Sample]) -> list[tuple[float, float]]:
    """What each carries, and could."""
    return [
        (its.traffic_gbps, rate_gbps)
        for its in devices.values()
        if its.traffic_gbps is not None and (rate_gbps := number(its.values.get("rate_gbps")) or 0) > 0
    ]


def _share(links: Sequence[tuple[float, float]], most_gbps: float | None = None) -> float | None:
    return sum(its for its, _ in links) / (most_gbps or sum(its for _, its in links)) if links else None
