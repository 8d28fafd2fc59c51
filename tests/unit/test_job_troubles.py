"""What is wrong with a job that has runners, whose fault it is, and where its ranks start again."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import fields, replace

from gridagent.wire import NodeStatus
from gridagent.wire.runner import Activity, Failure, Peer, RunnerStatus
from gridctl.detect.job import repeats, troubles
from gridctl.model.fleet import Node
from gridctl.model.plans import Request
from gridctl.model.policy import Hangs, Policy
from gridctl.model.recovery.ladder import Trouble
from gridctl.model.recovery.launches import Runner, launches
from gridctl.runbook.restart.placement import Fleet, place
from gridctl.runbook.restart.rosters import Ring

NOW = 1_000_000.0


def runner(rank, **changes):
    status = RunnerStatus("lm", 3, "running", rank, launch="r0", started_unix_s=1.0, id=f"r{rank}")
    return replace(status, **{"connected": True, "activity": Activity(NOW, NOW), **changes})


def observation(*runners, silent=(), down=(), gpu=""):
    required = {field.name: field.type() for field in fields(NodeStatus) if field.required}
    nodes = {}
    for at, status in enumerate(runners):
        found = NodeStatus(**{**required, "node": f"n{at}", "now_unix_s": NOW, "runners": [status]})
        seen_unix_s = NOW - 20 * (at in silent)
        nodes[found.node] = Node(
            name=found.node, url="", reachable=at not in silent, seen_unix_s=seen_unix_s, status=found
        )
    launch = launches(nodes.values())["lm"]
    return troubles.JobObservation(
        job=None, launch=launch, nodes=nodes, now_unix_s=NOW, down=down, gpu_state=lambda _: gpu
    )


def cause(*runners, **how):
    found = troubles.find(observation(*runners, **how), Hangs())
    return found and (found.kind, found.node)


def failed(rank, kind, ago_s):
    return runner(
        rank, state="failed", changed_unix_s=NOW - ago_s, failure=Failure(kind, "E", 1, NOW - ago_s)
    )


def test_a_rank_that_has_only_lost_a_peer_is_not_the_cause():
    assert cause(failed(0, "connection", 2), runner(1), runner(2)) is None
    assert cause(failed(0, "connection", 9), failed(1, "exception", 1), runner(2)) == ("exception", "n1")


def test_an_unreachable_node_is_lost_only_once_the_job_misses_it():
    assert cause(runner(0), runner(1), runner(2), silent=[2]) is None
    assert cause(failed(0, "exception", 19), runner(1), runner(2), silent=[2]) == ("lost", "n2")
    assert cause(runner(0, missing={"n2": NOW - 20}), runner(1), runner(2), silent=[2]) == ("lost", "n2")


def test_a_node_that_is_called_down_is_lost_unless_it_answers():
    assert cause(runner(0), runner(1), runner(2), silent=[2], down=["n2"]) == ("lost", "n2")
    assert cause(runner(0), runner(1), runner(2), down=["n2"]) is None


def test_one_stopped_rank_is_trouble_but_a_suspended_job_is_not():
    stopped = [runner(rank, activity=Activity(NOW - 999, stopped_unix_s=NOW - 999)) for rank in range(3)]
    assert cause(runner(0), stopped[1], runner(2)) == ("stopped", "n1")
    assert cause(*stopped) is None


@pytest.mark.parametrize(
    ("quiet_s", "busy", "gpu", "waits", "hangs"),
    [
        (299, False, "", False, False),
        (301, False, "", False, True),
        (301, True, "", False, False),  # an evaluation
        (3601, True, "", False, True),
        (9999, False, "working", False, False),
        (301, True, "used", True, True),  # all spin in a collective
    ],
)
def test_a_hang_needs_silence_and_no_work(quiet_s, busy, gpu, waits, hangs):
    activity = Activity(NOW - quiet_s, NOW - quiet_s * (not busy), in_collective=waits)
    found = cause(*(runner(rank, activity=activity, gpus=[0]) for rank in range(3)), gpu=gpu)
    assert found == (("hang", "") if hangs else None)


def test_without_visible_devices_the_local_rank_selects_the_gpu():
    node = observation(runner(0)).nodes["n0"]
    eight = replace(node, status=replace(node.status, gpus=8))
    assert [Runner(on, runner(5, local_rank=5)).gpus for on in (node, eight)] == [[], [5]]


def test_the_flight_recorder_names_the_rank_that_the_others_wait_for():
    seen = [Activity(NOW - 400, collectives=count) for count in (8, 7, 8)]
    assert cause(*(runner(rank, activity=a) for rank, a in enumerate(seen))) == ("hang", "n1")


def trouble(kind, at_s, step, **more):
    return Trouble(kind=kind, text="", since_unix_s=at_s, step=step, **more)


def test_the_same_exception_is_the_scripts_unless_hours_of_progress_lie_between():
    first = trouble("exception", 0, 10, signature="E")
    assert repeats.script_failure(trouble("exception", 60, 20, signature="E"), [first])[1] is first
    assert repeats.script_failure(trouble("exception", 7200, 10, signature="E"), [first])
    assert not repeats.script_failure(trouble("exception", 7200, 900, signature="E"), [first])


@pytest.mark.parametrize(("saved_s", "is_blamed"), [(5, True), (15, False)])
def test_a_checkpoint_that_is_noticed_late_still_counts_as_progress(saved_s, is_blamed):
    earlier = [trouble("signal", at_s, -1, checkpoint_unix_s=5) for at_s in (10, 20)]
    last = trouble("signal", 21, -1, checkpoint_unix_s=saved_s)
    assert bool(repeats.script_failure(last, earlier)) == is_blamed


def test_what_the_survivors_of_a_failure_save_is_no_progress():
    *earlier, last = (
        trouble("status", 10 * at, -1, attempt=at, ran_s=5, checkpoint_unix_s=10 * at - 9) for at in (1, 2, 3)
    )
    assert not earlier[1].has_progressed(earlier[0])
    assert not last.has_progressed(earlier[1])
    assert replace(last, checkpoint_unix_s=26).has_progressed(earlier[1])


@given(st.lists(st.sampled_from(["signal", "hang", "lost", "stopped", "device"]), min_size=1, max_size=12))
def test_a_job_that_makes_progress_between_faults_is_never_blamed(kinds):
    *earlier, last = (trouble(kind, at, at + 1) for at, kind in enumerate(kinds))
    assert repeats.script_failure(last, earlier) is None


def test_a_node_is_blamed_for_crashes_in_a_row_but_not_for_a_rank_that_brought_them_along():
    *earlier, last = (trouble("signal", at, at, node="n1", rank=4) for at in range(3))
    assert repeats.crashes_in_a_row(last, earlier, 64) == 3
    assert repeats.crashes_in_a_row(last, earlier, 2) == 0
    assert repeats.crashes_in_a_row(last, [replace(last, node="n9"), *earlier], 64) == 0


@given(st.integers(2, 40))
def test_in_the_ring_each_node_is_asked_by_those_it_asks(count):
    ring = Ring(Peer(f"n{at}", f"r{at}", "", 0) for at in range(count))
    asks = {f"n{at}": {peer.node for peer in ring.peers_of(f"n{at}", f"r{at}")} for at in range(count)}
    assert all(1 <= len(peers) <= 4 and all(node in asks[p] for p in peers) for node, peers in asks.items())


def test_only_the_lost_rank_moves_and_the_jobs_own_spare_goes_first():
    idle = [runner(-1, state="idle", id=name, borrowed=name == "lent") for name in ("lent", "own")]
    seen = observation(runner(0), runner(1), runner(2), *idle, silent=[1])
    found = place(Request(job="lm"), seen.launch, Fleet(nodes=seen.nodes, policy=Policy(), tenant=""))
    assert {rank: held.of.id for rank, held in found.runners.items()} == {0: "r0", 1: "own", 2: "r2"}
