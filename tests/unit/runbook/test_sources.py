"""State sources of a plan, buddy assignment, and when a job may be fenced, on a fleet of plain data."""

from collections import Counter
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import Cadence, Following, Protection, Replication, Snapshot
from gridctl.errors import Refused
from gridctl.model.fleet import Node, jobs
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.runbook import fence, replication
from gridctl.runbook.replication import buddies
from gridctl.runbook.standby import nodes_to_poll
from gridctl.runbook.swap.selection import Selection, members_of, select
from gridctl.runbook.swap.sources import Copy, StoredSnapshots
from support.samples.runbook_world import JOB, NOW, fleet, node, rank, spare, status


def stalled_fleet(*, sharded: bool, **standby: Any) -> dict[str, Node]:
    """Rank 1 has died in step 50."""
    value = Protection(
        attempts=True, sharded=sharded, replication=Replication("0123abcd", Cadence(5), rewinds=[[0, 40]])
    )
    following = Following("h", JOB, 1, "s1", True, "orphaned", **standby) if standby else None
    return fleet(
        n1={"ranks": [rank(0, state="standing", ward=2, protection=value)]},
        n2={"ranks": [rank(1, state="lost", connected=False, protection=value)]},
        n3={"ranks": [rank(2, state="standing", ward=1, protection=value)]},
        n4={"spares": [spare(following=following)]},
    )


def recovery(nodes: dict[str, Node], snapshots: StoredSnapshots | None = None, **options: Any) -> Selection:
    return select(Request(runbook="recover-rank", job=JOB, **options), nodes, Policy(), snapshots=snapshots)


@pytest.mark.parametrize(
    ("sharded", "standby", "source", "proven"),
    [
        (True, {"step": 50}, "standby", True),
        (True, {"step": 49, "tail": True}, "standby", False),
        (False, {"step": 49}, "standby", False),
        (False, {"step": 12}, "replica", False),
    ],
)
def test_a_standby_is_the_source_only_if_it_has_caught_up(
    sharded: bool, standby: dict[str, Any], source: str, proven: bool
) -> None:
    found = recovery(stalled_fleet(sharded=sharded, **standby))
    assert (found.way.live, not found.blockers) == ({1: source}, proven)


def test_a_takeover_polls_all_nodes_except_those_that_just_reported_the_stall() -> None:
    nodes = stalled_fleet(sharded=False, step=50)
    (job,) = jobs(nodes.values())
    assert nodes_to_poll(job, nodes, NOW + 0.1) == {"n4"}
    assert nodes_to_poll(job, nodes, NOW + 1) == nodes_to_poll(job, nodes, NOW - 1) == nodes.keys()
    assert nodes_to_poll(replace(job, state="incomplete"), nodes, NOW) == nodes.keys()
    assert nodes_to_poll(job, {**nodes, "n2": replace(nodes["n2"], reachable=False)}, NOW) == {"n2", "n4"}


@pytest.mark.parametrize("standby", [{}, {"step": 49}, {"step": 48, "tail": True}])
def test_another_ranks_shard_never_replaces_a_dead_ranks(standby: dict[str, Any]) -> None:
    with pytest.raises(Refused, match="no other rank has its shard"):
        recovery(stalled_fleet(sharded=True, **standby))


TIER = st.sampled_from(["memory", "disk", "remote"])


@example({(number, step, "disk") for number in range(3) for step in (40, 45)})
@given(st.sets(st.tuples(st.integers(0, 2), st.sampled_from([20, 30, 40, 45]), TIER), min_size=5))
def test_all_ranks_roll_back_to_the_newest_common_step(there: set[tuple[int, int, str]]) -> None:
    """Step 45 was rolled back once."""
    snapshots = StoredSnapshots(
        [Copy("n1", Snapshot("0123abcd", number, 0, step, tier)) for number, step, tier in there], ""
    )
    whole = [
        step for step in (20, 30, 40) if len({number for number, value, _ in there if value == step}) == 3
    ]
    if not whole:
        with pytest.raises(Refused, match="requeue"):
            recovery(stalled_fleet(sharded=True), snapshots)
        return
    way = recovery(stalled_fleet(sharded=True), snapshots).way
    assert way.steps_lost == 50 - whole[-1]
    for number, copy in way.back.items():
        nearest = next(tier for tier in ("memory", "disk", "remote") if (number, whole[-1], tier) in there)
        assert (copy.snapshot.rank, copy.snapshot.step, copy.snapshot.tier) == (number, whole[-1], nearest)


def with_slots(steps: dict[int, list[int]], reported: int, **options: Any) -> tuple[str, int]:
    """Return the tier and step to which the job goes back. Each rank also has a snapshot of step 40."""
    nodes = stalled_fleet(sharded=True)
    nodes["n2"] = node(
        replace(nodes["n2"].status, ranks=[replace(nodes["n2"].status.ranks[0], step=reported)])
    )
    holders = options.pop("holders", ["n1", "n2", "n3"])
    copies = [Copy("n1", Snapshot("0123abcd", number, 0, 40)) for number in range(3)]
    for number, own in steps.items():
        copies += [Copy(holders[number], Snapshot("0123abcd", number, 1, step, "slot")) for step in own]
    ranks = {name: [replace(one, epoch=1) for one in found.status.ranks] for name, found in nodes.items()}
    nodes = {name: node(replace(found.status, ranks=ranks[name])) for name, found in nodes.items()}
    snapshot = recovery(nodes, StoredSnapshots(copies, ""), **options).way.snapshot
    return snapshot.tier, snapshot.step


ALL_SLOTS = {number: [48, 49, 50] for number in range(3)}


@pytest.mark.parametrize(
    ("steps", "reported", "options", "expected"),
    [
        (ALL_SLOTS, 49, {}, ("slot", 49)),  # step 49 is repeated, so that its losses are compared
        (ALL_SLOTS, 48, {}, ("slot", 48)),
        (ALL_SLOTS, 45, {}, ("slot", 50)),  # no slot would prove anything
        ({**ALL_SLOTS, 1: [47, 48]}, 49, {}, ("slot", 48)),
        ({**ALL_SLOTS, 1: []}, 49, {}, ("memory", 40)),
        ({number: [30, 40] for number in range(3)}, 49, {}, ("memory", 40)),
        (ALL_SLOTS, 49, {"source": "memory"}, ("memory", 40)),
        (ALL_SLOTS, 49, {"holders": ["n1", "n3", "n3"]}, ("memory", 40)),  # n3 has never had rank 1
    ],
)
def test_a_stalled_job_goes_back_to_the_slots_that_all_ranks_have(steps, reported, options, expected) -> None:
    assert with_slots(steps, reported, **options) == expected


def without_n2(holder: str, sender: str, *, is_lost: bool = True, buddy: str = "n3", streamed: int = 49):
    """Return the tier and step to which the job goes back, if `holder` has rank 1's slots from `sender`."""
    protection = Protection(attempts=True, replication=Replication("0123abcd", Cadence(20), buddy))
    nodes = fleet(
        n1={"ranks": [rank(0, state="standing", protection=protection)]},
        n2={"ranks": [rank(1, state="training" if is_lost else "lost", step=44, protection=protection)]},
        n3={"ranks": [rank(2, state="standing", protection=protection)]},
        n4={"spares": [spare()]},
    )
    nodes["n2"] = replace(nodes["n2"], reachable=not is_lost)
    copies = [Copy("n1", Snapshot("0123abcd", number, 0, 40)) for number in range(3)]
    for number, name, origin in ((0, "n1", ""), (1, holder, sender), (2, "n3", "")):
        copies += [
            Copy(name, Snapshot("0123abcd", number, 0, step, "slot", 0, origin)) for step in (44, 47, 50)
        ]
    request = Request(runbook="recover-node", job=JOB, node="n2", assume_dead=is_lost)
    way = select(request, nodes, Policy(), snapshots=StoredSnapshots(copies, "", {1: streamed})).way
    return way.snapshot.tier, way.snapshot.step


@pytest.mark.parametrize(
    ("holder", "sender", "options", "expected"),
    [
        ("n3", "n2", {}, ("slot", 47)),
        ("n3", "n2", {"streamed": 46}, ("slot", 44)),  # to compare a step
        ("n1", "n2", {}, ("memory", 40)),  # not the buddy
        ("n3", "n1", {}, ("memory", 40)),  # rank 1 has not run on n1
        ("n3", "", {}, ("memory", 40)),
        ("n4", "n2", {"buddy": "n4"}, ("memory", 40)),  # the job has no rank there
        ("n3", "n2", {"is_lost": False}, ("memory", 40)),  # n2 answers, so the rank has disowned them
    ],
)
def test_a_lost_nodes_slots_are_taken_only_from_its_buddy(holder, sender, options, expected) -> None:
    assert without_n2(holder, sender, **options) == expected


@pytest.mark.parametrize(("tenant", "expected"), [("", "n2"), ("other", "")])
def test_slots_are_not_encrypted_and_so_go_to_no_node_of_another_tenant(tenant: str, expected: str) -> None:
    nodes = fleet(n1={"ranks": [rank(0)]}, n2={"ranks": [rank(1)], "attestation": "attested"})
    nodes["n2"] = replace(nodes["n2"], tenant=tenant, guests_barred="")
    (job,) = jobs(nodes.values())
    order = Replication("0123abcd", Cadence(5), escrow="0" * 64)
    expect, replicate = replication.steps(job, members_of(job, nodes), nodes, order)
    assert replicate.calls[0].args["buddy"] == "n2"
    assert [call.args["slots_buddy"] for call in expect.calls] == [expected, "n3", "n1"]


@given(st.lists(st.sampled_from("abc"), min_size=2, max_size=12))
def test_each_node_has_one_buddy_in_another_rack_where_possible(racks: list[str]) -> None:
    nodes = {f"n{at}": node(status(f"n{at}", rack=rack)) for at, rack in enumerate(racks)}
    found = buddies(nodes, nodes)
    assert set(found.values()) == nodes.keys()
    assert all(name != buddy for name, buddy in found.items())
    near = sum(nodes[name].rack == nodes[buddy].rack for name, buddy in found.items())
    assert near == max(0, 2 * max(Counter(racks).values()) - len(racks))


@pytest.mark.parametrize(
    ("quiet_s", "attempts", "why"), [(0.2, True, "is not hung"), (60, False, "would exit")]
)
def test_a_job_that_is_training_or_would_exit_is_not_fenced(quiet_s: float, attempts: bool, why: str) -> None:
    fields = {"t_step_unix_s": NOW - quiet_s, "protection": Protection(attempts=attempts)}
    nodes = fleet(**{f"n{at + 1}": {"ranks": [rank(at, **fields)]} for at in range(3)})
    with pytest.raises(Refused, match=why):
        fence.build(Request(node="n2"), jobs(nodes.values())[0], nodes)
