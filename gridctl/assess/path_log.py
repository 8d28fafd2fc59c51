"""The newest probes of each pair of nodes, until they are out of date."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from msgspec.structs import replace

from gridagent.wire.fabric import PathReading
from gridctl.assess.fabric import BANDWIDTH_FRESH_S, FRESH_S, judge
from gridctl.model.cluster.fabric import FabricPath
from gridctl.model.fleet import Node
from gridctl.model.policy import Policy

Pair = tuple[str, str]


def addresses_of(node: Node) -> list[str]:
    """Return a node's addresses. An agent that listens at all of them has that of its URL."""
    own = node.status.addresses if node.status else []
    if own and own[0] not in ("", "0.0.0.0", "::"):
        return own
    return [urlsplit(node.url).hostname or "", *own[1:]]


def _identity(*nodes: Node) -> object:
    return [(addresses_of(node), node.status and node.status.boot_id) for node in nodes]


class PathLog:
    """A probe no longer counts once it is old, or an end has rebooted or has other addresses."""

    def __init__(self) -> None:
        #: By pair and whether it is of the bandwidth: the time, both ends' identity, and the readings.
        self._probes: dict[tuple[Pair, bool], tuple[float, object, Sequence[PathReading]]] = {}
        self._pairs: dict[str, set[Pair]] = defaultdict(set)

    def add(
        self, node: Node, peer: Node, readings: Sequence[PathReading], now_unix_s: float, *, load: bool
    ) -> None:
        pair = (node.name, peer.name)
        self._probes[pair, load] = (now_unix_s, _identity(node, peer), readings)
        for name in pair:
            self._pairs[name].add(pair)

    def probed_unix_s(self, pair: Pair, *, load: bool = False) -> float:
        """Return when the pair was last probed; 0 if never."""
        return self._probes.get((pair, load), (0.0,))[0]

    def pairs_of(self, name: str, nodes: Mapping[str, Node]) -> list[Pair]:
        """Return the probed pairs with this node whose ends are still in the fleet."""
        return sorted(pair for pair in self._pairs.get(name, ()) if nodes.keys() >= set(pair))

    def paths_of(
        self, name: str, nodes: Mapping[str, Node], policy: Policy, now_unix_s: float
    ) -> list[FabricPath]:
        """Return the paths of all probed pairs with this node."""
        pairs = self.pairs_of(name, nodes)
        return [path for a, b in pairs for path in self.between(nodes[a], nodes[b], policy, now_unix_s)]

    def between(self, node: Node, peer: Node, policy: Policy, now_unix_s: float) -> list[FabricPath]:
        """Return every path from `node` to `peer`, measured or not."""
        slo_us = policy.slo.rack_latency_us if node.rack == peer.rack != "" else policy.slo.cross_latency_us
        t_unix_s, readings = self._fresh(node, peer, now_unix_s, load=False)
        load_unix_s, loads = self._fresh(node, peer, now_unix_s, load=True)
        paths = []
        for at, (local, remote) in enumerate(zip(addresses_of(node), addresses_of(peer), strict=False)):
            path = FabricPath(
                node=node.name, peer=peer.name, number=at + 1, local=local, remote=remote, slo_us=slo_us
            )
            if silent := _silent_end(node, peer, t_unix_s, readings):
                path = replace(path, why=f"{silent} does not answer the controller")
            elif at < len(readings):
                path = judge(path, readings[at], t_unix_s)
            elif t_unix_s:
                path = replace(path, why="its last probe is out of date")
            if at < len(loads) and loads[at].bytes_per_s and path.state != "down":
                path = replace(path, bytes_per_s=loads[at].bytes_per_s, bandwidth_unix_s=load_unix_s)
            paths.append(path)
        return paths

    def _fresh(
        self, node: Node, peer: Node, now_unix_s: float, *, load: bool
    ) -> tuple[float, Sequence[PathReading]]:
        t_unix_s, identity, readings = self._probes.get(((node.name, peer.name), load), (0.0, None, ()))
        fresh = 0 <= now_unix_s - t_unix_s <= (BANDWIDTH_FRESH_S if load else FRESH_S)
        return t_unix_s, readings if fresh and identity == _identity(node, peer) else ()


def _silent_end(node: Node, peer: Node, t_unix_s: float, readings: Sequence[PathReading]) -> str:
    """Return the end that may be off. A peer that has since answered on only some paths has lost a link."""
    if not node.reachable:
        return node.name
    lost_link = t_unix_s > peer.seen_unix_s and {one.outcome for one in readings} >= {"answered", "silent"}
    return "" if peer.reachable or lost_link else peer.name
