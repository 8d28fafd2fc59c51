"""Ranking of spares, power and traffic totals for zones and switches, and fractional GPUs."""

import random
from functools import cmp_to_key
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common.local.environment import seat_from_environment
from gridagent.wire import Seat
from gridctl.assess.spares import Candidate, rank
from gridctl.assess.topology import pairs, places
from gridctl.errors import Refused
from gridctl.model.cluster.topology import Place, Switch, Zone
from gridctl.model.fleet import Sample
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.runbook.swap.selection import select
from support.samples.runbook_world import fleet, node, plan_for, spare, status
from support.samples.runbook_world import rank as rank_status


def candidate(name: str, **fields: Any) -> Candidate:
    place = {"rack": "r1", **{key: fields.pop(key) for key in Place.__struct_fields__ if key in fields}}
    return Candidate(place=Place(node=name, **place), **{"driver": "580", **fields})


SOURCE = candidate("n0", cooling_zone="z1", power_w=5000.0)
CANDIDATES = st.lists(
    st.builds(
        candidate,
        st.integers(1, 30).map("n{}".format),
        rack=st.sampled_from(["", "r1", "r2"]),
        driver=st.sampled_from(["580", "570"]),
        attested=st.booleans(),
        verdict=st.sampled_from(["healthy", "blind", "suspect", "faulty"]),
        headroom_w=st.sampled_from([None, 1000.0, 9000.0]),
        uplink_share=st.sampled_from([None, 0.15, 0.55]),
        faults_30d=st.integers(0, 2),
        p_24h=st.sampled_from([0.004, 0.04]),
        processes=st.integers(1, 3),
    ),
    unique_by=lambda item: item.place.node,
)


def test_spares_are_ranked_best_first_each_with_its_drawback() -> None:
    known = {"headroom_w": 9000.0, "uplink_share": 0.1}
    ranked = rank(
        SOURCE,
        [
            candidate("n1", **known, driver="570"),
            candidate("n2", **known, rack="r9"),
            candidate("n3", headroom_w=1000.0, uplink_share=0.1),
            candidate("n4", headroom_w=9000.0, uplink_share=0.8),
            candidate("n5", **known, faults_30d=2),
            candidate("n6", **known, repaired_days_ago=3.0),
            candidate("n7", **known, processes=4),
            candidate("n8", **known),
        ],
    )
    assert [(item.node, item.behind) for item in ranked] == [
        ("n8", ""),
        ("n7", "spare surplus +3"),
        ("n6", "repaired within 7 days"),
        ("n5", "2 faults in 30 days"),
        ("n4", "uplink at 80%"),
        ("n3", "4000 W over cooling capacity"),
        ("n2", "rack r9"),
        ("n1", "driver 570"),
    ]


def reference_order(one: Candidate, other: Candidate) -> int:
    """Compare two candidates criterion by criterion, as docs/operate/swap.md describes."""
    for better in (
        lambda c: c.verdict == "healthy",
        lambda c: c.verdict == "blind",
        lambda c: c.verdict == "suspect",
        lambda c: c.driver == "580",
        lambda c: c.attested,
        lambda c: c.place.rack == "r1",
        lambda c: c.place.headroom_w == 9000.0,
        lambda c: c.place.headroom_w is None,
        lambda c: -(c.place.uplink_share or 9),
        lambda c: -c.faults_30d,
        lambda c: -c.p_24h,
        lambda c: -c.processes,
    ):
        if better(one) != better(other):
            return -1 if better(one) > better(other) else 1
    return -1 if one.place.node < other.place.node else 1


@given(CANDIDATES, st.randoms(use_true_random=False))
def test_the_ranking_matches_a_reference_for_any_input_order(
    found: list[Candidate], chance: random.Random
) -> None:
    ranked = rank(SOURCE, found)
    assert rank(SOURCE, chance.sample(found, len(found))) == ranked
    assert [item.node for item in ranked] == [
        entry.place.node for entry in sorted(found, key=cmp_to_key(reference_order))
    ]


@given(st.lists(st.sampled_from(["r1", "r2", "r3"]), min_size=1, max_size=6), st.data())
def test_never_a_worse_rack_when_a_better_one_is_free(racks: list[str], data: st.DataObject) -> None:
    nodes, known = fleet(n4={"spares": []}), {}
    for number, rack in enumerate(racks, 5):
        name = f"n{number}"
        nodes[name] = node(status(name, rack=rack, spares=[spare(name)]))
        lesser = {"faults_30d": st.integers(0, 9), "uplink_share": st.floats(0, 1), "p_24h": st.floats(0, 1)}
        known[name] = candidate(name, rack=rack, driver="555", **data.draw(st.fixed_dictionaries(lesser)))
    (chosen,) = select(Request(node="n2"), nodes, Policy(), known=known).spares
    assert (nodes[chosen.node].rack == "r1") == ("r1" in racks)
    (named,) = select(Request(node="n2", to="n5"), nodes, Policy(), known=known).spares
    assert named.node == "n5"


def test_a_spare_that_is_out_of_service_in_slurm_is_taken_only_by_name() -> None:
    known = {"n4": candidate("n4", barred="n4 is out in Slurm: bad cable")}
    with pytest.raises(Refused, match="bad cable; pass --to n4"):
        select(Request(node="n2"), fleet(), Policy(), known=known)
    assert select(Request(node="n2", to="n4"), fleet(), Policy(), known=known).moves


@pytest.mark.parametrize(
    "variables",
    [
        {"CUDA_VISIBLE_DEVICES": "MIG-4b2c"},
        {"CUDA_MPS_ACTIVE_THREAD_PERCENTAGE": "50"},
        {"SLURM_SHARDS_ON_NODE": "2"},
    ],
)
def test_parts_of_gpus_are_not_swapped_blindly(variables: dict[str, str]) -> None:
    part = {"n2": {"ranks": [rank_status(1, seat=seat_from_environment(variables))]}}
    with pytest.raises(Refused, match="a whole GPU"):
        plan_for(fleet(**part))
    plan = plan_for(fleet(**part, n4={"spares": [spare(seat=seat_from_environment(variables))]}))
    assert [blocker.code for blocker in plan.blockers] == ["fraction"]


def test_the_spare_of_another_job_is_not_taken() -> None:
    with pytest.raises(Refused, match="belongs to job other"):
        plan_for(fleet(n4={"spares": [spare(seat=Seat(slot_of="other"))]}))


def test_headroom_and_uplinks_worked_example() -> None:
    nodes = [node(status(f"n{number}", cooling_zone="z1")) for number in (1, 2, 3)]
    link = Sample(0.0, {"rate_gbps": 400}, traffic_gbps=100.0)
    samples = {
        "n1": {"gpu:0": Sample(0.0, {"power_w": 600, "mig_mode": 1}), "port:a": link},
        "n2": {"gpu:0": Sample(0.0, {"power_w": 300}), "psu:0": Sample(0.0, {"in_w": 900}), "port:a": link},
        "n3": {},
    }
    switches, zones = [Switch(name="s", uplink_gbps=250)], [Zone(name="z1", capacity_w=3000)]
    one, two, mute = places(nodes, samples, {"n1": "s", "n2": "s"}, switches, zones)
    assert (one.power_w, two.power_w, mute.power_w) == (600, 900, None)
    assert one.headroom_w == 3000 - 600 - 900 - 900, "a node without readings counts as the highest"
    assert (one.link_share, one.uplink_share, mute.uplink_share, one.mig_gpus) == (0.25, 0.8, None, [0])


@given(st.lists(st.sampled_from(["r1", "r2", "r3"]), min_size=2, max_size=12))
def test_every_node_is_measured_by_few_probes(racks: list[str]) -> None:
    nodes = [node(status(f"n{number}", rack=rack)) for number, rack in enumerate(racks)]
    found = [(one.name, other.name) for one, other in pairs(nodes)]
    assert {one for one, _ in found} == {other for _, other in found} == {item.name for item in nodes}
    assert len(found) <= len(nodes) + len(set(racks))
