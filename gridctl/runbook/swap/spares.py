"""Choose the spares that take the ranks. Pure."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.wire import Blocker
from gridagent.wire.maintenance import Seat
from gridctl.assess.spares import Candidate, rank
from gridctl.model.cluster.topology import Place, Ranked
from gridctl.model.fleet import WAITING, Node, Rank, Spare, join_names, spares
from gridctl.model.policy import Policy
from gridctl.runbook import tenant_domain
from gridctl.runbook.engine.claims import Claims
from gridctl.runbook.swap.preflight import (
    fatal,
    node_blockers,
    placement_blockers,
    spare_blockers,
    why_outside_container,
)

NO_CLAIMS = Claims()
#: Number of nodes in the ranking that a plan shows.
RANKED_MAX = 5


class Chosen(msgspec.Struct, frozen=True):
    """One spare per rank, in the ranks' order; or none, with the blockers."""

    spares: list[Spare] = []
    blockers: list[Blocker] = []
    ranking: list[Ranked] = []


def standbys_of(ranks: Iterable[Rank], nodes: Mapping[str, Node]) -> dict[int, Spare]:
    """Map each rank to its standby, except a standby that lost track of a rank that is still training."""
    by_session = {rank.session: rank for rank in ranks}
    found: list[tuple[bool, int, int, Spare]] = []
    for spare in spares(nodes.values()):
        following = spare.following
        rank = by_session.get(following.leader) if following and spare.state == "standby" else None
        if following and rank and (following.state == "hot" or rank.state != "training"):
            found.append((following.state == "hot", following.step, rank.rank, spare))
    return {rank: spare for _, _, rank, spare in sorted(found, key=lambda entry: entry[:2])}


def choose(
    ranks: Sequence[Rank],
    source: Node,
    nodes: Mapping[str, Node],
    policy: Policy,
    to: str = "",
    claims: Claims = NO_CLAIMS,
    *,
    allow_same_node: bool = False,
    known: Mapping[str, Candidate] | None = None,
    tenant: str = "",
) -> Chosen:
    """Choose a spare for each rank, preferring the rank's own standby.

    Args:
        allow_same_node: also accept a spare on another device of the source node.
        known: what is known about nodes beyond their own status.
        tenant: the job's, if not that of the first rank.
    """
    candidates = known or {}
    tenant = tenant or ranks[0].protection.tenant

    def objections(spare: Spare) -> list[Blocker]:
        if foreign := tenant_domain.owner_blocker(tenant, ranks, spare):
            return [foreign]  # further objections would describe another tenant's process
        found = [*_claimed(spare, claims), *_spare_blockers(ranks, source, spare, nodes[spare.node], policy)]
        found[:0] = tenant_domain.spare_blockers(tenant, ranks, spare, nodes[spare.node])
        # A barred node is better than none for a stalled job, and whoever passes --to has seen the reason.
        if (
            spare.node in candidates
            and (why := candidates[spare.node].place.barred)
            and not to
            and ranks[0].state == "training"
        ):
            found.append(fatal("spare-barred", f"{why}; pass --to {spare.node} to use it anyway"))
        if not (to or spare.seat.pool) and (why := why_outside_container(ranks[0], spare)):
            found.append(fatal("spare-barred", why))
        shared = any(set(rank.gpus) & set(spare.gpus) for rank in ranks if rank.state != "lost")
        apart = allow_same_node and (spare.seat.gpu or not shared)  # UUIDs are compared in `spare_blockers`
        return [blocker for blocker in found if not (apart and blocker.code == "same-host")]

    own = {
        n: standby
        for n, standby in standbys_of(ranks, nodes).items()
        if to in ("", standby.node) and not objections(standby)
    }
    for dead in [r for r in ranks if allow_same_node and r.state == "lost" and r.rank not in own]:
        # Where it was: that costs the pool nothing, and keeps the job's place in the network.
        here = spares([nodes[dead.node]]) if dead.node in nodes and to in ("", dead.node) else []
        free = [s for s in here if s.state == "parked" and s not in own.values() and not objections(s)]
        if free:
            own[dead.rank] = min(free, key=lambda s: (s.seat.warm_as != dead.rank, s.gpus != dead.gpus))
    rest = [rank for rank in ranks if rank.rank not in own]

    def unless_taken(spare: Spare) -> list[Blocker]:
        is_taken = spare in own.values()
        return (
            [fatal("no-spare", f"the spare on {spare.node} takes another rank")]
            if is_taken
            else objections(spare)
        )

    found = _parked(rest, source, nodes, unless_taken, to, claims, candidates, tenant) if rest else Chosen()
    if found.blockers:
        return found
    parked = iter(found.spares)
    taken = [own.get(rank.rank) or next(parked) for rank in ranks]
    return Chosen(taken, [], found.ranking)


def _by_node(free: list[Spare], ranks: Sequence[Rank], claims: Claims) -> dict[str, list[Spare]]:
    """Group the spares, each node's best first; only unclaimed ones if there are enough."""
    unwanted = [spare for spare in free if not claims.wanted(spare, ranks[0].job)]
    by_node: dict[str, list[Spare]] = {}
    for spare in unwanted if len(unwanted) >= len(ranks) else free:
        by_node.setdefault(spare.node, []).append(spare)
    for on_node in by_node.values():  # a spare that the pool has started for this job is the one to take
        on_node.sort(key=lambda spare: (not spare.seat.lent_to, spare.seat.pool))
    return by_node


def _parked(
    ranks: Sequence[Rank],
    source: Node,
    nodes: Mapping[str, Node],
    blockers_for: Callable[[Spare], list[Blocker]],
    to: str,
    claims: Claims,
    known: Mapping[str, Candidate],
    tenant: str,
) -> Chosen:
    """Choose parked spares, ranked by `gridctl.assess.spares`."""
    parked = [s for s in spares(nodes.values()) if s.state in WAITING and to in ("", s.node)]
    if not parked:
        return Chosen([], [_no_spare_blocker(nodes, to, tenant, ranks[0].seat)])
    objections = {spare.session: blockers_for(spare) for spare in parked}
    free = [spare for spare in parked if not objections[spare.session]]
    if not free:
        # If the user has parked spares, advice about those of others would mislead.
        own = [s for s in parked if not (s.owner and s.owner.is_stranger_to(ranks[0].owner))]
        blockers = (blocker for spare in own or parked for blocker in objections[spare.session])
        return Chosen([], list(dict.fromkeys(blockers)))
    if ranks[0].seat.gpu:  # NCCL refuses two ranks on one GPU
        free = list({(spare.node, spare.seat.gpu and spare.seat.gpu.uuid): spare for spare in free}.values())
    if len(free) < len(ranks):
        text = f"needs {plural(len(ranks), 'spare')}, only {len(free)} parked and usable: park more"
        foreign = (
            b for found in objections.values() for b in found if b.code in ("other-tenant", "other-user")
        )
        return Chosen([], [fatal("no-spare", text), *dict.fromkeys(foreign)])
    by_node = _by_node(free, ranks, claims)

    def candidate_for(node: Node, processes: int) -> Candidate:
        return replace(
            known.get(node.name) or candidate(node),
            processes=processes,
            foreign=tenant_domain.is_foreign(tenant, node),
        )

    ranked = rank(
        candidate_for(source, len(ranks)),
        (candidate_for(nodes[name], len(on_node)) for name, on_node in by_node.items()),
    )
    return Chosen(pair(ranks, [by_node[entry.node] for entry in ranked]), [], ranked[:RANKED_MAX])


def pair(ranks: Sequence[Rank], by_node: Iterable[list[Spare]]) -> list[Spare]:
    """Give each rank a spare, filling the nodes in order. Where it can, a rank keeps the index of its GPU."""
    taken: dict[int, Spare] = {}
    for on_node in by_node:
        left = list(on_node)
        for same_index in (True, False):
            for leaving in (leaving for leaving in ranks if leaving.rank not in taken):
                if fitting := [spare for spare in left if not same_index or _index(spare) == _index(leaving)]:
                    taken[leaving.rank] = fitting[0]
                    left.remove(fitting[0])
    return [taken[leaving.rank] for leaving in ranks]


def _index(process: Rank | Spare) -> int | None:
    return process.seat.gpu.index if process.seat.gpu else None


def candidate(node: Node) -> Candidate:
    """Return a `Candidate` from the node's own status. The node must have answered."""
    status = node.status
    assert status is not None
    place = Place(
        node=node.name, rack=status.rack, nvlink_domain=status.nvlink_domain, cooling_zone=status.cooling_zone
    )
    return Candidate(place=place, driver=status.driver, attested=status.attestation == "attested")


def _claimed(spare: Spare, claims: Claims) -> Iterator[Blocker]:
    if run := claims.taken(spare):
        yield fatal(
            "no-spare", f"the spare on {spare.node} is taken by {run}: wait for it to finish, or park more"
        )


def _spare_blockers(
    ranks: Sequence[Rank], source: Node, spare: Spare, node: Node, policy: Policy
) -> list[Blocker]:
    assert source.status is not None
    found = list(node_blockers(node, ranks[0].job, policy))
    found += spare_blockers(source.status, len(ranks[0].gpus), spare, node, policy)
    found += placement_blockers(ranks[0], spare)
    return [blocker for blocker in found if blocker.fatal]


def _no_spare_blocker(nodes: Mapping[str, Node], to: str, tenant: str, seat: Seat) -> Blocker:
    silent = [node.name for node in nodes.values() if not node.reachable]
    where = f"on {to}" if to else "in the fleet"
    text = f"no spare is parked {where}: run `gridagent park` on a free node"
    if seat.is_of_gridctl_launch:
        text = f"no spare is parked {where}: `gridctl launch --spares 1` keeps one on a further node"
    elif seat.pod:
        text = (
            f"no spare is parked {where}: the Job needs a spare pod (`gridagent pod --spares`) that runs on"
            " an uncordoned node"
        )
    for spare in spares(nodes.values()):
        is_busy = spare.state in ("specialising", "warm", "lent")
        if is_busy and to in ("", spare.node) and spare.tenant in ("", tenant):
            status = nodes[spare.node].status
            lease = f", {status.lease_holder} holds the lease there" if status and status.lease_holder else ""
            text += f"; the one on {spare.node} is {spare.state}{lease}"
    if silent:
        text += f"; could not reach {join_names(silent)}"
    return fatal("no-spare", text)
