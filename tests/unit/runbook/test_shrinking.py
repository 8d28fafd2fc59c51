"""Who adopts which share, the floor, and the snapshots of a shrunken job, on a fleet of plain data."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.train.step.ring import neighbours
from gridagent.wire import Cadence, Protection, Replication, Snapshot
from gridctl.errors import Refused
from gridctl.model.display.rows import job_row
from gridctl.model.fleet import Node, jobs
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import Selection, select
from gridctl.runbook.swap.sources import Copy, StoredSnapshots
from support.samples.runbook_world import JOB, NOW, SERIES, node, rank, report, slots_of, spare, status

RECOVER, SHRINK = (Request(runbook="recover-rank", job=JOB, shrink=shrink) for shrink in (False, True))


def stalled(size: int, held: dict[int, list[int]], *dead: int, **more: Any) -> dict[str, Node]:
    """`held`: each present rank's adopted shares, which it got in generation 2. There is one spare."""
    absent, statuses = sorted(set(range(size)) - held.keys()), [status("n99", spares=[spare()])]
    common = {"attempts": True, "shrinks": True, "absent": absent, **more}
    for number, adopted in held.items():
        process = rank(
            number,
            world_size=size,
            epoch=3,
            state="lost" if number in dead else "standing",
            ward=neighbours(number, size, 1, tuple(absent)).peer,
            protection=Protection(adopted=adopted, adopted_epoch=2 * bool(adopted), **common),
        )
        statuses.append(status(f"n{number + 1}", ranks=[process]))
    return {found.node: node(found) for found in statuses}


def from_slots(request: Request, nodes: dict[str, Node], policy: Policy) -> Selection:
    return select(request, nodes, policy, snapshots=slots_of(nodes))


@given(st.integers(2, 10).flatmap(lambda n: st.tuples(st.permutations(range(n)), st.integers(1, n - 1))))
def test_each_dead_ranks_slot_is_read_by_another_survivor_even_if_its_buddy_died_too(case) -> None:
    order, count = case
    size, dead = len(order), sorted(order[:count])
    nodes, policy = stalled(size, {n: [] for n in range(size)}, *dead), Policy(shares_per_rank_max=16)
    if 2 * count > size:
        with pytest.raises(Refused, match="more than half"):
            from_slots(SHRINK, nodes, policy)
        return
    selection = from_slots(SHRINK, nodes, policy)
    members = selection.members
    assert sorted(m.adopts for m in members if m.adopts >= 0) == dead
    assert all(m.shares == [m.adopts] * (m.adopts >= 0) for m in members)
    reports = [report(m.rank, world_size=size, epoch=3) for m in selection.reporters]
    plan = build(selection, reports, [], nodes, policy, ids=("p", "h", "i"), now_unix_s=NOW)
    steps = {step.name: step.calls for step in plan.steps}
    fetched = {(call.args["snapshot"]["rank"], call.args["node"]) for call in steps["fetch"]}
    assert fetched == {(number, m.node) for m in members for number in (m.rank, *m.shares)}
    for member, call in zip(members, steps["join"], strict=True):
        assert call.args.get("adopts_from", {"rank": -1})["rank"] == member.adopts


@given(st.integers(2, 12).flatmap(lambda size: st.permutations(range(size))), st.integers(1, 5))
def test_each_share_has_one_adopter_down_to_the_floor(deaths: list[int], most: int) -> None:
    size, policy = len(deaths), Policy(shares_per_rank_max=most)
    held: dict[int, list[int]] = {number: [] for number in range(size)}
    for dead in deaths[:-1]:
        nodes = stalled(size, held, dead)
        if (len(held) - 1) * most < size:
            with pytest.raises(Refused, match=f"its floor is {len(held)}:"):
                from_slots(SHRINK, nodes, policy)
            return
        members = from_slots(SHRINK, nodes, policy).members
        assert all(set(held[m.rank]) <= set(m.shares) and len(m.shares) < most for m in members)
        assert sorted(share for m in members for share in (m.rank, *m.shares)) == sorted(deaths)
        assert [m.adopts for m in members if m.adopts >= 0] == [dead]
        held = {m.rank: m.shares for m in members}


@given(st.sets(st.integers(0, 15), min_size=2), st.sampled_from([1, 2, 4, 8]))
def test_buddies_are_on_other_nodes_unless_one_node_has_most_ranks(present: set[int], on_node: int) -> None:
    absent = tuple(set(range(16)) - present)
    ring = {number: neighbours(number, 16, on_node, absent) for number in present}
    homes = [number // on_node for number in present]
    for number, found in ring.items():
        assert found.buddy != number == ring[found.buddy].peer
        if 2 * max(map(homes.count, homes)) <= len(present):
            assert found.buddy // on_node != number // on_node


def test_a_spare_gets_the_dead_adopters_shares_and_none_is_dropped() -> None:
    nodes = stalled(3, {1: [0], 2: []}, 1)
    assert from_slots(RECOVER, nodes, Policy()).moves[0].target.shares == [0]
    assert job_row(*jobs(nodes.values())).adoptions == ["rank 0 (adopted by rank 1)"]
    with pytest.raises(Refused, match="computes the batches of rank 0"):
        from_slots(RECOVER, stalled(3, {1: [], 2: []}, 1), Policy())


def test_snapshots_from_before_the_adoption_are_not_offered() -> None:
    def stored(epoch: int) -> StoredSnapshots:
        return StoredSnapshots([Copy("n3", Snapshot(SERIES, number, epoch, 45)) for number in (1, 2)])

    nodes = stalled(3, {1: [0], 2: []}, 1, replication=Replication(SERIES, Cadence(5)))
    assert select(RECOVER, nodes, Policy(), snapshots=stored(2)).way.steps_lost == 5
    with pytest.raises(Refused, match="since the job shrank"):
        select(RECOVER, nodes, Policy(), snapshots=stored(1))
