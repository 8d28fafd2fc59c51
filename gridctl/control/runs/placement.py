"""Node topology and spare candidates. Both come from cached state, so that a recovery never waits here."""

import asyncio
import contextlib
import functools
import math
from collections.abc import Callable, Collection, Iterable
from functools import lru_cache

from msgspec.structs import replace

from gridctl.assess.handover_limits import DAY_S
from gridctl.assess.spares import Candidate
from gridctl.assess.topology import pairs, places
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.risk import Assessor
from gridctl.model.cluster.hostlist import expand
from gridctl.model.cluster.topology import Latency, Place, Switch
from gridctl.model.fleet import Node, Rank, Spare, jobs, spares
from gridctl.ports.agents import AgentError
from gridctl.runbook import serials
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.spares import candidate

_PROBES, _CONCURRENT_MAX = 5, 64
#: `candidates`, given only the names.
Candidates = Callable[[Iterable[str]], dict[str, Candidate]]


def node_places(fleet: FleetState, only: Collection[str] | None = None) -> list[Place]:
    """Return the place of every node, or `only` of these, sorted by name."""
    config, scheduling, now_unix_s = fleet.config, fleet.scheduling, fleet.clock.unix_s()
    nodes = [fleet.nodes[name] for name in sorted(fleet.nodes)]
    switch_by_node = {name: names[-1] for name, names in leaf_switches(fleet).items() if names}
    if only is not None:  # a place depends on the other nodes of its switch and its cooling zone
        switches = {switch_by_node[name] for name in only if name in switch_by_node}
        zones = {_zone(fleet.nodes[name]) for name in only} & {zone.name for zone in config.zone}
        nodes = [
            n for n in nodes if n.name in only or switch_by_node.get(n.name) in switches or _zone(n) in zones
        ]
    samples = {node.name: fleet.devices.samples_for(node.name) for node in nodes}
    renamed = serials.renamed(fleet.state.maintenance.cases.values(), fleet.nodes)
    return [
        replace(place, barred=renamed.get(place.node) or scheduling.why_barred(place.node, now_unix_s))
        for place in places(nodes, samples, switch_by_node, config.switch, config.zone)
        if only is None or place.node in only
    ]


def _zone(node: Node) -> str:
    return node.status.cooling_zone if node.status else ""


def candidates(
    fleet: FleetState, monitor: IncidentMonitor, assessor: Assessor, names: Iterable[str]
) -> dict[str, Candidate]:
    """Return a `Candidate` for each of these nodes that has ever answered."""
    forecasts = assessor.forecasts(name for name in names if fleet.nodes[name].status)
    record, now_unix_s, found = fleet.state.record, fleet.clock.unix_s(), {}
    for place in node_places(fleet, forecasts):
        name = place.node
        repaired_h_ago = record.node(name, now_unix_s).repaired_h_ago
        found[name] = replace(
            candidate(fleet.nodes[name]),
            place=place,
            verdict=monitor.verdict(name),
            repaired_days_ago=None if repaired_h_ago is None else repaired_h_ago / 24,
            faults_30d=len(record.faults_since(name, now_unix_s - 30 * DAY_S)),
            p_24h=forecasts[name].p_24h,
            paths=fleet.paths.paths_of(name, fleet.nodes, fleet.policy, now_unix_s),
            **_time_limits(fleet, fleet.nodes[name]),
        )
    return found


def _time_limits(fleet: FleetState, node: Node) -> dict[str, float]:
    def limits_unix_s(names: Iterable[str]) -> list[float]:
        return [(name in known and known[name].end_unix_s) or math.inf for name in names] or [math.inf]

    known, status = fleet.allocations, node.status
    if not (known and status):
        return {}
    ranks = [
        rank for rank in status.ranks if rank.seat.home in known and known[rank.seat.home].state != "ended"
    ]
    return {
        "spares_end_unix_s": min(limits_unix_s(spare.seat.allocation for spare in status.spares)),
        "ranks_end_unix_s": max(limits_unix_s(rank.seat.home for rank in ranks)),
    }


def judged_spares(fleet: FleetState, nodes: Collection[Node]) -> list[Spare]:
    """Return the spares of these nodes, with the state barred for those that no plan would take."""
    by_name = {node.name: node for node in nodes if node.status and node.status.spares}
    barred = {place.node: place.barred for place in node_places(fleet, by_name)} if by_name else {}

    @functools.cache
    def first_ranks() -> list[Rank]:
        return [job.ranks[0] for job in jobs(fleet.nodes.values()) if job.state == "training" and job.ranks]

    def judged(spare: Spare) -> Spare:
        node = by_name[spare.node]
        if spare.state == "lent":
            return replace(spare, why=f"to {spare.seat.lent_to or 'a job'}")
        if spare.state != "parked":
            return spare
        if why := preflight.why_unfit(spare, node, fleet.policy, barred[spare.node]):
            return replace(spare, state="barred", why=why)
        users = (
            rank for rank in first_ranks() if (spare.seat.slot_of or spare.seat.lent_to) in ("", rank.job)
        )
        if all(reasons := [preflight.why_outside_container(rank, spare) for rank in users]) and reasons:
            return replace(spare, state="barred", why=reasons[0])
        is_doubted = node.attestation_problem and fleet.policy.attestation_mode != "off"
        return replace(spare, why=f"not attested: {node.attestation_problem}") if is_doubted else spare

    return list(map(judged, spares(nodes)))  # of all nodes: only its rank knows that a standby is dropped


async def latencies(fleet: FleetState) -> list[Latency]:
    """Have the reachable agents measure the latency to their neighbours; the best of a few probes counts."""
    slo, slots = fleet.policy.slo, asyncio.Semaphore(_CONCURRENT_MAX)

    async def measure(node: Node, peer: Node) -> Latency:
        found: list[float] = []
        with contextlib.suppress(AgentError):
            async with slots:
                while len(found) < _PROBES and (
                    latency_us := await fleet.agents.probe(node.url, peer.name, peer.url)
                ):
                    found.append(latency_us)
        slo_us = slo.rack_latency_us if node.rack == peer.rack != "" else slo.cross_latency_us
        return Latency(
            node.name, peer.name, min(found, default=None), slo_us, min(found) <= slo_us if found else None
        )

    reachable = [node for node in fleet.nodes.values() if node.reachable]
    return await asyncio.gather(*(measure(*pair) for pair in pairs(reachable)))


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
