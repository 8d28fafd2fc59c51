"""What shares a cause and what does not, on the outputs of a replay."""

import random

import pytest

from gridctl.model.health.findings import Finding, Verdict, WatchedNode
from gridctl.replay.incidents import Opened, ReplayIncidents
from gridctl.rules.tables import builtin

LIMITS = builtin().thresholds.grouping
HEAT, LOST = "thermal_throttle", "gpu_lost"


def facts(name: str) -> WatchedNode:
    """A node is named after its rack, a letter. Those numbered 70 to 79 share a leaf switch."""
    return WatchedNode(name=name, rack=name[0], switches=("leaf-7",) if name[1:-1] == "7" else ())


def found(t_s: float, node: str, kind: str, device: str = "gpu:0", job: str = "") -> Finding:
    return Finding(
        t_unix_s=t_s,
        node=node,
        device=device,
        kind=kind,
        severity="fatal" if kind == LOST else "warning",
        preempt_job=kind == LOST,
        job=job,
        layer="kernel",
        fault="node",
    )


def replay(*outputs: Finding | Verdict) -> tuple[list[str], list[list[str]]]:
    """Return the nodes (or jobs) whose incidents are notified, and the nodes of each shared cause."""
    incidents = ReplayIncidents(LIMITS, facts, {"a1": {"lm"}})
    effects = [e for out in outputs for e in (*incidents.tick(out.t_unix_s), *incidents.feed(out))]
    effects += incidents.finish(1e6)
    causes = [i.nodes for i in incidents.all.values() if i.members and not i.merged_into]
    return [e.output.node or e.output.job for e in effects if isinstance(e, Opened)], causes


def test_a_rack_that_heats_up_over_an_hour_is_one_incident() -> None:
    assert replay(*(found(480.0 * n, f"a{n}", HEAT) for n in range(8)))[0] == ["a0"]


def test_one_hot_gpu_elsewhere_is_not_part_of_a_racks_cooling_failure() -> None:
    rack = [found(n, f"a{n}", HEAT) for n in range(4)]
    assert replay(*rack, found(10, "b1", HEAT)) == (["a0", "b1"], [["a0", "a1", "a2", "a3"]])
    assert replay(*rack, found(10, "b1", HEAT), found(20, "b2", HEAT))[0] == ["a0"]


@pytest.mark.parametrize(("kind", "count"), [("ib_port_down", 1), (HEAT, 4)])
def test_a_switch_is_the_cause_of_its_ports_faults_in_any_rack_and_of_no_others(
    kind: str, count: int
) -> None:
    outputs = [found(900.0 * n, f"{rack}70", kind, f"nic:mlx5_{n}/1") for n, rack in enumerate("abcd")]
    assert len(replay(*outputs)[0]) == count


def test_the_incident_names_the_switch_and_leaves_out_a_port_of_another() -> None:
    incidents = ReplayIncidents(LIMITS, facts, {})
    for n, name in enumerate(("a70", "b70", "c70", "d10")):
        list(incidents.feed(found(700.0 * n, name, "link_flap", "nic:mlx5_0/1")))
    assert [i.title for i in incidents.all.values() if i.members] == [
        "a network link went down and up on 3 nodes of switch leaf-7"
    ]


def test_different_faults_of_one_rack_stay_apart() -> None:
    kinds = (HEAT, LOST, "hw_power_brake", "link_flap")
    assert replay(*(found(n, f"a{n}", kind) for n, kind in enumerate(kinds))) == (
        ["a0", "a1", "a2", "a3"],
        [],
    )


def test_what_follows_from_a_members_fault_opens_nothing_and_anything_else_does() -> None:
    lost = [found(n, f"{rack}1", LOST) for n, rack in enumerate("abc")]
    assert replay(*lost, *(found(9, f"{rack}1", "missing_data") for rack in "abc"))[0] == ["a1"]
    assert replay(*lost, found(9, "b1", "dram_corrected", "node"))[0] == ["a1", "b1"]


def test_an_older_incident_of_a_node_does_not_hide_it_from_a_shared_cause() -> None:
    old = found(0, "a0", "row_remap_pending")
    assert replay(old, *(found(9000 + n, f"a{n}", HEAT) for n in range(3)))[1] == [["a0", "a1", "a2"]]


def test_a_later_fault_of_another_gpu_is_not_lost_in_an_old_incident() -> None:
    old = found(0, "a1", "row_remap_pending")
    assert replay(old, found(9000, "a1", LOST, "gpu:5"))[0] == ["a1", "a1"]
    assert replay(old, found(9000, "a1", LOST))[0] == ["a1"]


def test_a_hang_belongs_to_a_recent_loss_of_its_network_and_to_no_other_job() -> None:
    port = found(0, "a1", "ib_port_down", "nic:mlx5_0/1")
    assert replay(port, found(90, "", "silent_hang", "node", "lm"))[0] == ["a1"]
    assert replay(port, found(90, "", "silent_hang", "node", "other"))[0] == ["a1", "other"]
    assert replay(port, found(2000, "", "silent_hang", "node", "lm"))[0] == ["a1", "lm"]


def test_a_node_that_relapses_within_an_hour_of_its_recovery_has_the_same_incident() -> None:
    well = Verdict(t_unix_s=9000, node="a1", device="node", kind="healthy")
    assert replay(found(0, "a1", HEAT), well, found(9100, "a1", HEAT))[0] == ["a1"]
    assert replay(found(0, "a1", HEAT), well, found(13_000, "a1", HEAT))[0] == ["a1", "a1"]


@pytest.mark.parametrize("seed", range(40))
def test_causes_are_the_runs_of_close_faults_in_any_order_of_arrival(seed: int) -> None:
    chance = random.Random(seed)
    faults = [found(chance.uniform(0, 3000), f"{rack}1", LOST) for rack in "abcdefghijklmnop"]
    runs: list[list[Finding]] = []
    for fault in sorted(faults, key=lambda fault: fault.t_unix_s):
        if not runs or fault.t_unix_s - runs[-1][-1].t_unix_s > LIMITS.together_s:
            runs.append([])
        runs[-1].append(fault)
    shared = sorted(sorted(fault.node for fault in run) for run in runs if len(run) >= LIMITS.nodes)
    assert sorted(replay(*faults)[1]) == shared
    in_time = replay(*(fault for run in runs for fault in run))[0]
    assert len(in_time) == sum(1 if len(run) >= LIMITS.nodes else len(run) for run in runs)
