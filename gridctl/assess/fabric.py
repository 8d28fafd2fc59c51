"""Judge the paths between nodes from their probes. What was not measured is unknown."""

from collections.abc import Container, Iterable, Sequence
from itertools import groupby
from statistics import median
from typing import NamedTuple

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire.fabric import PathReading
from gridagent.wire.lanes import LANES
from gridctl.model.cluster.fabric import PROBE_BYTES_PER_S, STATES, FabricNode, FabricPath

#: A round trip that is this much longer than the path's shortest has waited in a queue.
QUEUED_US = 1000.0
FRESH_S, BANDWIDTH_FRESH_S = 900.0, 7 * 86_400.0


class Reach(NamedTuple):
    """What the paths from one node to another offer together."""

    state: str = "unknown"
    paths: int = 0  #: that work
    bytes_per_s: float | None = None
    is_limit: bool = False  #: the network held every probe back, so no transfer is faster


def judge(path: FabricPath, reading: PathReading, now_unix_s: float) -> FabricPath:
    """Fill an unmeasured path in."""
    path, trips = replace(path, t_unix_s=now_unix_s, device=reading.device), reading.round_trips_us
    if reading.outcome != "answered" or not trips:
        state = "down" if reading.outcome == "silent" else "unknown"
        return replace(path, state=state, why=reading.why, local_fault=reading.local_fault)
    shortest_us, median_us = min(trips), median(trips)
    signs = [reading.congestion] if reading.congestion else []
    if reading.lost:
        signs.append(f"{plural(reading.lost, 'probe')} lost")
    if median_us - shortest_us > QUEUED_US:
        signs.append(f"queues add {median_us - shortest_us:,.0f} us")
    arrived = {lane: reading.dscp.get(lane) for lane in LANES}
    changed = [
        f"{lane} DSCP {LANES[lane].dscp} arrives as {dscp}"
        for lane, dscp in arrived.items()
        if dscp not in (None, LANES[lane].dscp)
    ]
    slow = (
        [f"{shortest_us:,.0f} us exceeds the objective of {path.slo_us:g}"]
        if shortest_us > path.slo_us
        else []
    )
    why = "; ".join([*signs, *slow, *changed])
    return replace(
        path,
        state="degraded" if why else "up",
        why=why,
        rtt_us=shortest_us,
        median_rtt_us=median_us,
        longest_rtt_us=max(trips),
        # A queue that never empties looks like a long cable.
        congested=True if signs else None if shortest_us > path.slo_us + QUEUED_US else False,
        microbursts=sum(spike for spike, _ in groupby(trip > 2 * median_us + QUEUED_US for trip in trips)),
        marks="changed" if changed else "unknown" if None in arrived.values() else "kept",
    )


def broken_ends(paths: Iterable[FabricPath]) -> set[tuple[str, int]]:
    """Return the node and the path's number wherever a node has found its own link broken."""
    return {(path.node, path.number) for path in paths if path.local_fault}


def redundancy(
    node: str, addresses: list[str], paths: Sequence[FabricPath], broken: Container[tuple[str, int]] = ()
) -> FabricNode:
    """Judge a node from the paths that begin or end at it. A peer's `broken` end is not held against it."""

    def is_excused(path: FabricPath) -> bool:
        other = path.peer if path.node == node else path.node
        return path.state == "down" and (other, path.number) in broken and (node, path.number) not in broken

    links = _links(replace(path, state="unknown") if is_excused(path) else path for path in paths)
    working = [link for link in links.values() if link.works]
    down = [
        link.local if link.node == node else link.remote for link in links.values() if link.state == "down"
    ]
    devices = {p.number: p.device for p in paths if p.node == node and p.device and links[p.number].works}
    lost = f"no answer on {', '.join(down)}"
    if down and len(down) == len(links):
        state, why = "down", lost
    elif len(addresses) == 1:
        state, why = "single", "it has one address: add `addresses` to its agent.toml"
    elif len(set(devices.values())) > 1:
        state, why = "redundant", lost if down else ""
    elif not links or len(working) + len(down) < len(links):
        state, why = "unknown", "not all its paths are measured"
    elif len(working) == 1:
        state, why = "single", lost if down else "its peers have one address"
    elif len(devices) == len(working):
        state, why = "single", f"all its paths are routed through {min(devices.values())}"
    else:
        state, why = "unknown", "the devices of its paths are unknown"
    return FabricNode(node=node, addresses=addresses, state=state, why=why)


def _each_path(source: str, target: str, paths: Sequence[FabricPath]) -> tuple[list[str], list[float]]:
    """Return the state of each path between two nodes, and the rates of those that are not down."""
    ends = [[path for path in paths if name in (path.node, path.peer)] for name in (source, target)]
    here, there = map(_links, ends)
    direct = [path for path in ends[1] if source in (path.node, path.peer)]
    measured = {  # the worse direction counts
        path.number: path
        for path in sorted(direct, key=lambda path: -STATES.index(path.state))
        if path.state != "unknown"
    }
    if not any(link.works for link in here.values()):
        here = {}  # a dead source says nothing about a spare, whose state then comes from elsewhere
    states, rates = [], []
    for number in sorted(there.keys() & (here or there).keys()):
        both = (there[number].state, here.get(number, there[number]).state)
        inferred = "unknown" if both == ("unknown", "degraded") else min(both, key=STATES.index)
        states.append(measured[number].state if number in measured else inferred)
        if states[-1] != "down":
            out, into = (_rate(end, number) for end in ends)
            forward = _rate((path for path in direct if path.node == source), number)
            rates.append(forward or min(out or into, into))
    return states, rates


def reach(source: str, target: str, paths: Sequence[FabricPath]) -> Reach:
    """Judge the way between two nodes: by its own probes, or else by each end's probes with other nodes."""
    if source == target:
        return Reach()
    states, rates = _each_path(source, target, paths)
    if not states:
        return Reach()
    working, state = sum(one in ("up", "degraded") for one in states), min(states, key=STATES.index)
    if state == "down" and len(set(states)) > 1:
        state = "degraded" if working else "unknown"
    if not (rates and all(rates)):
        return Reach(state, working)
    is_limit = max(rates) < PROBE_BYTES_PER_S
    apart = all(len({p.device for p in paths if p.node == end} - {""}) != 1 for end in (source, target))
    return Reach(state, working, sum(rates) if is_limit and apart else max(rates), is_limit)


def slowest(pairs: Iterable[tuple[str, str]], paths: Sequence[FabricPath]) -> Reach | None:
    """Return the slowest of the ways between these nodes whose bandwidth is known."""
    ways = (reach(*pair, paths) for pair in sorted(set(pairs)))
    return min((way for way in ways if way.bytes_per_s), key=lambda way: way.bytes_per_s or 0, default=None)


def _links(paths: Iterable[FabricPath]) -> dict[int, FabricPath]:
    """Return the best measured path of each number: one that works clears this end of the others' faults."""
    order = ("unknown", "down", "degraded", "up")
    return {path.number: path for path in sorted(paths, key=lambda p: (p.number, order.index(p.state)))}


def _rate(paths: Iterable[FabricPath], number: int) -> float:
    return max((path.bytes_per_s or 0.0 for path in paths if path.number == number), default=0.0)
