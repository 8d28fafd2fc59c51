"""Have the agents probe the paths between them: a few pairs for each node, a few at a time, to a deadline."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from urllib.parse import urlsplit

from gridagent.wire.fabric import PathProbe, PathReading
from gridctl.assess import topology
from gridctl.assess.fabric import FRESH_S, broken_ends, redundancy
from gridctl.assess.path_log import Pair, addresses_of
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.model.cluster.fabric import CHECK_S, STATES, Fabric, FabricPath
from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, AgentRefused

PROBES_MAX = 32
#: Idle nodes share their uplinks with jobs.
LOADS_MAX = 2
SWEEP_S = 300.0


class PathProbes:
    """Checks on request. By itself it probes only between nodes with several addresses, and without load."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self._checking = asyncio.Lock()
        self._sweep: asyncio.Task[None] | None = None
        self._due_s = fleet.clock.monotonic_s() + SWEEP_S

    async def tick(self) -> None:
        """Begin a sweep if one is due."""
        if self._fleet.clock.monotonic_s() < self._due_s or self._checking.locked() or self._fleet.read_only:
            return
        self._due_s = self._fleet.clock.monotonic_s() + SWEEP_S
        pairs = _rings(node for node in self._fleet.nodes.values() if _has_several(node))
        self._sweep = asyncio.create_task(
            self._probe_all(pairs, self._fleet.clock.monotonic_s() + CHECK_S, _is_free)
        )

    async def close(self) -> None:
        """End the sweep."""
        await cancel_all(self._sweep)

    async def check(self, names: Collection[str], to: str, *, load: bool) -> Fabric:
        """Probe, and return the result. `load`: also the links of nodes that train. Raises `Refused`."""
        if self._checking.locked():
            raise Refused("busy", "another check is running: `gridctl fabric paths` shows its results")
        async with self._checking:
            await self.close()
            pairs, end_s = self._pairs(names, to), self._fleet.clock.monotonic_s() + CHECK_S
            await self._fleet.poll.poll_now({name for pair in pairs for name in pair})
            pairs = self._pairs(names, to)
            await self._probe_all(pairs, end_s, lambda _: True)
            # Afterwards, or the first probes would see this load as congestion.
            await self._probe_all(pairs, end_s, _is_free if load else _is_idle, load=True)
        return self.report(names, to)

    def report(self, names: Collection[str], to: str) -> Fabric:
        """Return what is known of these nodes' paths, without probing."""
        fleet, now_unix_s = self._fleet, self._fleet.clock.unix_s()
        paths = [
            path
            for a, b in self._pairs(names, to)
            for path in fleet.paths.between(fleet.nodes[a], fleet.nodes[b], fleet.policy, now_unix_s)
        ]
        by_node: dict[str, list[FabricPath]] = defaultdict(list)
        for path in paths:
            by_node[path.node].append(path)
            by_node[path.peer].append(path)
        broken = broken_ends(paths)
        nodes = [
            redundancy(name, addresses_of(node) if node.status else [], by_node[name], broken)
            for name in names
            if (node := fleet.nodes.get(name))
        ]
        return Fabric(paths=sorted(paths, key=lambda path: STATES.index(path.state)), nodes=nodes)

    def _pairs(self, names: Collection[str], to: str) -> list[Pair]:
        nodes, log, wanted = self._fleet.nodes, self._fleet.paths, set(names)
        if to:
            pairs = {pair for name in wanted - {to} for pair in ((name, to), (to, name))}
        else:
            # Nodes that are idle or have several addresses need a partner that is so too.
            pairs = _rings(nodes.values())
            for alike in (_is_idle, _has_several):
                pairs |= _rings(filter(alike, nodes.values()))
            # Others that were probed lately still count in the ranking of spares.
            since_unix_s = self._fleet.clock.unix_s() - FRESH_S
            for name in wanted:
                pairs |= {
                    pair for pair in log.pairs_of(name, nodes) if log.probed_unix_s(pair) > since_unix_s
                }
        return sorted(pair for pair in pairs if wanted & set(pair) and nodes.keys() >= set(pair))

    async def _probe_all(
        self, pairs: Iterable[Pair], end_s: float, may: Callable[[Node], bool], *, load: bool = False
    ) -> None:
        """Probe the pairs, the longest unmeasured first, with each node in one probe at a time."""
        waiting = sorted(pairs, key=lambda pair: self._fleet.paths.probed_unix_s(pair, load=load))
        in_use: set[str] = set()

        async def work() -> None:
            while self._fleet.clock.monotonic_s() < end_s and (
                pair := next(filter(in_use.isdisjoint, waiting), None)
            ):
                waiting.remove(pair)
                in_use.update(pair)
                node, peer = map(self._fleet.nodes.get, pair)
                if node and peer and node.reachable and may(node) and may(peer):
                    await self._probe(node, peer, load=load)
                in_use.difference_update(pair)

        await asyncio.gather(*(work() for _ in range(LOADS_MAX if load else PROBES_MAX)))

    async def _probe(self, node: Node, peer: Node, *, load: bool) -> None:
        fleet, addresses = self._fleet, addresses_of(peer)
        paths = fleet.paths.between(node, peer, fleet.policy, fleet.clock.unix_s())
        skip = [at for at, path in enumerate(paths) if load and not path.works]
        if len(skip) == len(paths):
            return
        port = urlsplit((peer.status and peer.status.url) or peer.url).port or 443
        try:
            probe = PathProbe(peer.name, addresses, port, load, skip)
            readings = await fleet.agents.fabric(node.url, "probe", probe, list[PathReading])
        except AgentError as error:
            readings = [PathReading("unknown", refusal(node, error).text)] * len(addresses)
        fleet.paths.add(node, peer, readings, fleet.clock.unix_s(), load=load)


def refusal(node: Node, error: AgentError) -> Refused:
    """Explain why a call to an agent's /v1/fabric failed."""
    if not isinstance(error, AgentRefused):
        return Refused("node-unreachable", f"{node.name}: {error}")
    return Refused("not-possible", f"{node.name}: {error.text}")


def _rings(nodes: Iterable[Node]) -> set[Pair]:
    return {(node.name, peer.name) for node, peer in topology.pairs(nodes)}


def _has_several(node: Node) -> bool:
    return bool(node.status and node.status.addresses[1:])


def _is_free(node: Node) -> bool:
    """Return whether no run is using the node."""
    return not (node.status and (node.status.lease_holder or node.status.running_op))


def _is_idle(node: Node) -> bool:
    """Return whether the node is known to have no part in a job, not even as the keeper of its snapshots."""
    if not (node.reachable and (status := node.status) and status.complete and _is_free(node)):
        return False
    trains = any(rank.state not in ("finished", "lost") for rank in status.ranks)
    return not (trains or status.series or any(s.following or s.state != "parked" for s in status.spares))
