"""State sources of a plan, buddy assignment, and when a job may be fenced, on a fleet of plain data."""

from collections import Counter
from typing import Any

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import Cadence, Following, Protection, Replication, Snapshot
from gridctl.errors import Refused
from gridctl.journal.rollout import by_standbys
from gridctl.model.fleet import Node, jobs
from gridctl.model.plans import Plan, Request
from gridctl.model.policy import Policy
from gridctl.runbook import fence, replication
from gridctl.runbook.replication import buddies
from gridctl.runbook.standby import nodes_to_poll
from gridctl.runbook.swap.plan import build
from gridctl.runbook.swap.selection import Selection, members_of, select
from gridctl.runbook.swap.sources import Copy, StoredSnapshots
from support.samples.runbook_world import (
    JOB,
    NOW,
    SERIES,
    fleet,
    launch,
    node,
    rank,
    report,
    slots_of,
    spare,
    status,
)


def stalled_fleet(*, held: dict[int, int] | None = None, **standby: Any) -> dict[str, Node]:
    """Rank 1 has died in step 50 of generation 1. `held`: by rank, the step before which it is blocked."""
    value = Protection(attempts=True, replication=Replication(SERIES, Cadence(5), rewinds=[[0, 40]]))
    following = Following("h", JOB, 1, "s1", True, "orphaned", **standby) if standby else None

    def waiting(number: int, ward: int) -> dict[str, Any]:
        protection = replace(value, is_held=number in (held or {}))
        step = (held or {}).get(number, 50)
        return {
            "ranks": [rank(number, state="standing", epoch=1, step=step, ward=ward, protection=protection)]
        }

    return fleet(
        n1=waiting(0, 2),
        n2={"ranks": [rank(1, state="lost", epoch=1, connected=False, protection=value)]},
        n3=waiting(2, 1),
        n4={"spares": [spare(following=following)]},
    )


def recovery(nodes: dict[str, Node], snapshots: StoredSnapshots | None = None, **options: Any) -> Selection:
    return select(Request(runbook="recover-rank", job=JOB, **options), nodes, Policy(), snapshots=snapshots)


def stored(steps: dict[int, list[int]]) -> StoredSnapshots:
    """Return these slots, each on its rank's node, and every rank's snapshot of step 40."""
    copies = [Copy("n1", Snapshot(SERIES, number, 0, 40)) for number in range(3)]
    for number, own in steps.items():
        copies += [Copy(f"n{number + 1}", Snapshot(SERIES, number, 1, step, "slot")) for step in own]
    return StoredSnapshots(copies)


def chosen(selection: Selection) -> tuple[str, int]:
    (source,) = (source for source in selection.way.sources if source.chosen)
    return source.name, selection.way.snapshot.step


def planned(selection: Selection, nodes: dict[str, Node]) -> Plan:
    launches = [launch(move.rank) for move in selection.to_parked]
    return build(
        selection, [report(1, epoch=1)], launches, nodes, Policy(), ids=("p", "h", "i"), now_unix_s=NOW
    )


ALL_SLOTS = {number: [48, 49, 50] for number in range(3)}
SURVIVORS_SLOTS = {**ALL_SLOTS, 1: []}


@pytest.mark.parametrize(
    ("of_standby", "slots", "source", "expected"),
    [
        ([(1, 49), (1, 50)], ALL_SLOTS, "", ("standby", 50)),  # no step is repeated to compare its loss
        ([(1, 49), (1, 50)], SURVIVORS_SLOTS, "", ("standby", 50)),
        ([(1, 49), (1, 50)], {**ALL_SLOTS, 2: [48, 49]}, "", ("standby", 49)),
        ([(1, 47), (1, 48)], SURVIVORS_SLOTS, "", ("standby", 48)),
        ([(1, 47), (1, 48)], ALL_SLOTS, "", ("slot", 49)),
        ([(1, 47), (1, 48)], ALL_SLOTS, "standby", ("standby", 48)),
        ([(1, 11), (1, 12)], ALL_SLOTS, "", ("slot", 49)),
        ([(0, 49), (0, 50)], SURVIVORS_SLOTS, "", ("memory", 40)),  # of a history that was rolled back
        ([], ALL_SLOTS, "slot", ("slot", 49)),
        ([], {number: [30] for number in range(3)}, "slot", ("slot", 30)),  # although a snapshot is newer
        ([(1, 49), (1, 50)], ALL_SLOTS, "memory", ("memory", 40)),
    ],
)
def test_a_standby_is_the_source_if_it_holds_the_newest_slot_of_all(
    of_standby, slots, source, expected
) -> None:
    found = recovery(stalled_fleet(slots=of_standby), stored(slots), source=source)
    assert (chosen(found), found.way.steps_lost, found.blockers) == (expected, 50 - expected[1], [])
    assert {copy.snapshot.step for copy in found.way.back.values()} == {expected[1]}


@pytest.mark.parametrize(
    ("standby", "slots", "source"),
    [({}, ALL_SLOTS, "standby"), ({"slots": [(1, 12)]}, ALL_SLOTS, "standby"), ({}, SURVIVORS_SLOTS, "slot")],
)
def test_a_source_that_was_asked_for_is_not_replaced_by_another(standby, slots, source) -> None:
    with pytest.raises(Refused, match=f"no state is available from {source}"):
        recovery(stalled_fleet(**standby), stored(slots), source=source)


def test_nothing_is_fetched_for_a_standby_that_holds_its_slot() -> None:
    nodes = stalled_fleet(slots=[(1, 49), (1, 50)])
    plan = planned(recovery(nodes, stored(ALL_SLOTS)), nodes)
    steps = {step.name: step.calls for step in plan.steps}
    assert [call.args["snapshot"]["rank"] for call in steps["fetch"]] == [0, 2]
    assert [call.args["back_to"]["step"] for call in steps["join"]] == [50, 50, 50]
    assert by_standbys(plan)


def test_a_standby_that_needs_a_snapshot_is_no_takeover() -> None:
    nodes = stalled_fleet(slots=[])
    assert not by_standbys(planned(recovery(nodes, stored(SURVIVORS_SLOTS)), nodes))


def test_a_job_goes_back_to_exactly_the_step_before_which_a_rank_is_held() -> None:
    assert chosen(recovery(stalled_fleet(held={0: 50}), stored(ALL_SLOTS))) == ("slot", 50)
    for held, slots in (({0: 50}, {**ALL_SLOTS, 1: [48, 49]}), ({0: 50, 2: 49}, ALL_SLOTS)):
        with pytest.raises(Refused, match="rank 0 is blocked in a collective outside"):
            recovery(stalled_fleet(held=held), stored(slots))


def test_a_takeover_polls_all_nodes_except_those_that_just_reported_the_stall() -> None:
    nodes = stalled_fleet(step=50)
    (job,) = jobs(nodes.values())
    assert nodes_to_poll(job, nodes, NOW + 0.1) == {"n4"}
    assert nodes_to_poll(job, nodes, NOW + 1) == nodes_to_poll(job, nodes, NOW - 1) == nodes.keys()
    assert nodes_to_poll(replace(job, state="incomplete"), nodes, NOW) == nodes.keys()
    assert nodes_to_poll(job, {**nodes, "n2": replace(nodes["n2"], reachable=False)}, NOW) == {"n2", "n4"}


@pytest.mark.parametrize("standby", [{}, {"step": 50}])
def test_neither_another_ranks_state_nor_a_standbys_live_state_replaces_a_dead_ranks(standby) -> None:
    nodes = stalled_fleet(**standby)
    of_survivors = [copy for copy in slots_of(nodes).copies if copy.snapshot.rank != 1]
    for snapshots in (None, StoredSnapshots(of_survivors)):
        with pytest.raises(Refused, match="of every rank") as refused:
            recovery(nodes, snapshots)
        assert refused.value.code == "state-lost"


TIER = st.sampled_from(["memory", "disk", "remote"])


@example({(number, step, "disk") for number in range(3) for step in (40, 45)})
@given(st.sets(st.tuples(st.integers(0, 2), st.sampled_from([20, 30, 40, 45]), TIER), min_size=5))
def test_all_ranks_roll_back_to_the_newest_common_step(there: set[tuple[int, int, str]]) -> None:
    """Step 45 was rolled back once."""
    snapshots = StoredSnapshots(
        [Copy("n1", Snapshot(SERIES, number, 0, step, tier)) for number, step, tier in there]
    )
    whole = [
        step for step in (20, 30, 40) if len({number for number, value, _ in there if value == step}) == 3
    ]
    if not whole:
        with pytest.raises(Refused, match="requeue"):
            recovery(stalled_fleet(), snapshots)
        return
    way = recovery(stalled_fleet(), snapshots).way
    assert way.steps_lost == 50 - whole[-1]
    for number, copy in way.back.items():
        nearest = next(tier for tier in ("memory", "disk", "remote") if (number, whole[-1], tier) in there)
        assert (copy.snapshot.rank, copy.snapshot.step, copy.snapshot.tier) == (number, whole[-1], nearest)


def with_slots(steps: dict[int, list[int]], reported: int, **options: Any) -> tuple[str, int]:
    """Return the tier and step to which the job goes back. Each rank also has a snapshot of step 40."""
    nodes = stalled_fleet()
    nodes["n2"] = node(
        replace(nodes["n2"].status, ranks=[replace(nodes["n2"].status.ranks[0], step=reported)])
    )
    holders = options.pop("holders", ["n1", "n2", "n3"])
    copies = [Copy("n1", Snapshot(SERIES, number, 0, 40)) for number in range(3)]
    for number, own in steps.items():
        copies += [Copy(holders[number], Snapshot(SERIES, number, 1, step, "slot")) for step in own]
    snapshot = recovery(nodes, StoredSnapshots(copies), **options).way.snapshot
    return snapshot.tier, snapshot.step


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
    protection = Protection(attempts=True, replication=Replication(SERIES, Cadence(20), buddy))
    nodes = fleet(
        n1={"ranks": [rank(0, state="standing", protection=protection)]},
        n2={"ranks": [rank(1, state="training" if is_lost else "lost", step=44, protection=protection)]},
        n3={"ranks": [rank(2, state="standing", protection=protection)]},
        n4={"spares": [spare()]},
    )
    nodes["n2"] = replace(nodes["n2"], reachable=not is_lost)
    copies = [Copy("n1", Snapshot(SERIES, number, 0, 40)) for number in range(3)]
    for number, name, origin in ((0, "n1", ""), (1, holder, sender), (2, "n3", "")):
        copies += [Copy(name, Snapshot(SERIES, number, 0, step, "slot", 0, origin)) for step in (44, 47, 50)]
    request = Request(runbook="recover-node", job=JOB, node="n2", assume_dead=is_lost)
    way = select(request, nodes, Policy(), snapshots=StoredSnapshots(copies, {1: streamed})).way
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
    order = Replication(SERIES, Cadence(5), escrow="0" * 64)
    expect, replicate = replication.steps(job, members_of(job, nodes), nodes, order)
    assert replicate.calls[0].args["buddy"] == "n2"
    assert [call.args["slots_buddy"] for call in expect.calls] == [expected, "n3", "n1"]


def training(*orders: Replication | None, node_count: int = 3, attempts: bool = True) -> dict[str, Node]:
    """The last of `orders` is that of all further ranks."""
    each = [*orders, *[orders[-1]] * 3]
    ranks = [rank(n, protection=Protection(attempts=attempts, replication=each[n])) for n in range(3)]
    return fleet(**{f"n{n + 1}": {"ranks": ranks[n::node_count] * (n < node_count)} for n in range(3)})


ALONE, SENT = Replication(SERIES, Cadence()), Replication(SERIES, Cadence(), "n2")


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        (training(ALONE), True),
        (training(ALONE, node_count=1), False),
        (training(ALONE, attempts=False), False),
        (training(None, ALONE), False),  # its ranks have not all met yet
        (training(SENT), False),
        (training(SENT, ALONE), True),  # the order has reached only one rank
        (training(Replication(SERIES, Cadence(5))), False),
    ],
)
def test_only_slots_without_snapshots_on_several_nodes_lack_buddies(nodes, expected) -> None:
    assert replication.lacks_buddies(jobs(nodes.values())[0]) == expected


def test_an_order_for_slots_alone_is_no_order_for_snapshots() -> None:
    (job,) = jobs(training(ALONE).values())
    assert (job.slot_order, job.replication) == (ALONE, None)
    with_snapshots = Replication(SERIES, Cadence(5))
    (job,) = jobs(training(ALONE, with_snapshots).values())  # rank 0 is a new process
    assert job.slot_order == job.replication == with_snapshots


def snapshot_command(nodes: dict[str, Node], cadence: Cadence) -> dict[str, list[dict[str, Any]]]:
    (job,) = jobs(nodes.values())
    steps = replication.build(job, cadence, nodes, report(0), "feed" * 4, "").steps
    return {step.name: [call.args for call in step.calls] for step in steps}


def test_when_snapshots_stop_slots_go_on_in_a_new_series_with_their_buddies() -> None:
    calls = snapshot_command(training(Replication(SERIES, Cadence(5), "n2")), Cadence())
    orders = [msgspec.convert(args, Replication) for args in calls["replicate"]]
    assert {(order.series, order.cadence) for order in orders} == {("feed" * 4, Cadence())}
    assert [order.buddy for order in orders] == ["n2", "n3", "n1"]
    assert (list(calls)[-1], calls["free"]) == ("free", [{"series": SERIES}] * 3)


def test_when_snapshots_stop_no_slot_goes_to_a_node_without_attestation() -> None:
    nodes = training(Replication(SERIES, Cadence(5), "n2"))
    (job,) = jobs(nodes.values())
    steps = replication.build(job, Cadence(), nodes, report(0), "feed" * 4, "", {"n2"}).steps
    (orders,) = (step.calls for step in steps if step.name == "replicate")
    assert {call.args.get("buddy") for call in orders} == {"n1", "n3"}
    with pytest.raises(Refused, match="snapshots are not enabled"):
        snapshot_command(training(ALONE), Cadence())


def test_snapshots_begin_in_the_series_of_the_slots() -> None:
    assert {args["series"] for args in snapshot_command(training(ALONE), Cadence(5))["replicate"]} == {SERIES}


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
