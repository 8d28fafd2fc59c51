"""What is wrong with a job that has runners, whose fault it is, and where its ranks start again."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import fields, replace

from gridagent.wire import NodeStatus
from gridagent.wire.rulings import Evidence, Ground, Wait
from gridagent.wire.runner import Activity, Awaited, Failure, Peer, RunnerStatus, Stack
from gridctl.detect.job import faults, repeats
from gridctl.detect.job.observation import JobObservation
from gridctl.diagnose.job import stacks
from gridctl.model.fleet import Node
from gridctl.model.plans import Request
from gridctl.model.policy import Hangs, Policy
from gridctl.model.recovery.ladder import Fault
from gridctl.model.recovery.launches import Runner, launches
from gridctl.runbook.restart.placement import Fleet, place
from gridctl.runbook.restart.rosters import Ring

NOW = 1_000_000.0


def runner(rank, **changes):
    status = RunnerStatus("lm", 3, "running", rank, launch="r0", started_unix_s=1.0, id=f"r{rank}")
    status = replace(status, restarts_max=100)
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
    return JobObservation(
        job=None, launch=launch, nodes=nodes, now_unix_s=NOW, down=down, gpu_state=lambda _: gpu
    )


def cause(*runners, early=False, **how):
    found = faults.find(observation(*runners, **how), Hangs(), early=early)
    return found and (found.kind, found.node)


def failed(rank, kind, ago_s):
    return runner(
        rank, state="failed", changed_unix_s=NOW - ago_s, failure=Failure(kind, "E", 1, NOW - ago_s)
    )


def test_a_rank_that_has_only_lost_a_peer_is_not_the_cause():
    assert cause(failed(0, "connection", 2), runner(1), runner(2)) is None
    assert cause(failed(0, "connection", 9), failed(1, "exception", 1), runner(2)) == ("exception", "n1")


def blocked(rank, for_s=19, rhythm_s=1.0, **changes):
    return runner(
        rank, activity=Activity(NOW, NOW, rhythm_s=rhythm_s, together_unix_s=NOW - for_s), **changes
    )


def test_an_unreachable_node_is_lost_only_once_the_job_misses_it_and_is_blocked():
    missing = {"n2": NOW - 20}
    assert cause(runner(0), runner(1), runner(2), silent=[2]) is None
    assert cause(blocked(0), blocked(1), runner(2), silent=[2]) is None
    assert cause(failed(0, "exception", 19), runner(1), runner(2), silent=[2]) == ("lost", "n2")
    assert cause(blocked(0, missing=missing), blocked(1), runner(2), silent=[2]) == ("lost", "n2")
    assert cause(runner(0, missing=missing), runner(1), runner(2), silent=[2], down=["n2"]) is None
    in_long_step = blocked(0, rhythm_s=30, missing=missing), blocked(1, rhythm_s=30)
    assert cause(*in_long_step, runner(2), silent=[2], down=["n2"]) is None


def test_a_node_whose_runner_answers_is_not_lost_for_its_agent():
    asks = blocked(0, peers=[Peer("n2", "r2", "", 0)])
    assert cause(asks, blocked(1), runner(2), silent=[2], down=["n2"]) is None


def test_ranks_that_nobody_sees_are_not_lost_while_their_launcher_writes():
    spare = runner(-1, state="idle", id="own", missing={"n0": NOW - 20})
    observed = observation(runner(0, world_size=1), spare, silent=[0])
    assert faults.find(observed, Hangs()).node == "n0"
    assert faults.find(replace(observed, beating=["n0"]), Hangs()) is None


def test_the_loss_of_a_node_names_the_others_that_are_silent_but_not_yet_given_up():
    observed = observation(blocked(0), runner(1), runner(2), silent=[1, 2], down=["n2"])
    found = faults.find(observed, Hangs())
    assert (found.node, found.also_lost) == ("n2", ["n1"])


def test_a_node_that_is_called_down_is_lost_unless_it_answers():
    assert cause(blocked(0), blocked(1), runner(2), silent=[2], down=["n2"]) == ("lost", "n2")
    assert cause(blocked(0), blocked(1), runner(2), down=["n2"]) is None


@pytest.mark.parametrize(("launched_ago_s", "found"), [(25, ("lost", "n2")), (5, None)])
def test_a_node_that_is_lost_before_its_first_roster_counts_unless_it_is_older(launched_ago_s, found):
    runners = [blocked(rank, launch="", launched_unix_s=NOW - launched_ago_s) for rank in range(3)]
    assert cause(*runners, silent=[2], down=["n2"]) == found


@pytest.mark.parametrize(("peer", "node"), [("r1", "n2"), ("r2", None)])
def test_an_unknown_rank_that_is_on_no_roster_was_on_the_node_that_is_lost(peer, node):
    observed = observation(blocked(0, peers=[Peer("n", peer, "", 0)]), blocked(1))
    assert faults.find(observed, Hangs()) is None
    found = faults.find(replace(observed, lost_unseen=["n2"]), Hangs())
    assert (found and found.node) == node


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
    found = cause(*(runner(rank, activity=activity, gpus=[0]) for rank in range(3)), gpu=gpu, early=True)
    assert found == (("hang", "") if hangs else None)


@pytest.mark.parametrize(
    ("quiet_s", "gpu", "waits", "is_alive"),
    [
        (5, "used", False, True),
        (999, "working", False, True),
        (999, "used", False, False),
        (999, "working", True, False),
    ],
)
def test_runners_tell_the_watchdog_an_evaluation_from_gpus_that_spin(quiet_s, gpu, waits, is_alive):
    activity = Activity(NOW - quiet_s, NOW, in_collective=waits)
    runners = [runner(rank, activity=activity, gpus=[0]) for rank in range(3)]
    assert faults.is_alive(observation(*runners, gpu=gpu), Hangs()) is is_alive
    assert not faults.is_alive(observation(*runners, gpu=gpu, silent=[1]), Hangs())
    assert not faults.is_alive(replace(observation(*runners, gpu=gpu), launch=None), Hangs())


def test_without_visible_devices_the_local_rank_selects_the_gpu():
    node = observation(runner(0)).nodes["n0"]
    eight = replace(node, status=replace(node.status, gpus=8))
    assert [Runner(on, runner(5, local_rank=5)).gpus for on in (node, eight)] == [[], [5]]


def test_the_flight_recorder_names_the_rank_that_the_others_wait_for():
    seen = [Activity(NOW - 400, collectives=count) for count in (8, 7, 8)]
    assert cause(*(runner(rank, activity=a) for rank, a in enumerate(seen)), early=True) == ("hang", "n1")


def test_a_young_process_is_not_blamed_for_its_low_count():
    seen = [Activity(NOW - 400, collectives=n, in_collective=n != 900) for n in (901, 7, 900)]
    assert cause(*(runner(rank, activity=a) for rank, a in enumerate(seen)), early=True) == ("hang", "n2")


@pytest.mark.parametrize(
    ("awaited", "is_deadlock"),
    [
        ([[("0", 3, 7, "barrier")], [("0", 3, 7, "all_reduce")], [("0", 3, 7, "all_reduce")]], True),
        ([[("1", 2, 4, "all_reduce")], [("0", 3, 7, "all_reduce")], [("0", 3, 7, "all_reduce")]], True),
        ([[("0", 3, 7, "all_reduce")]] * 3, False),  # they match, and the network may come back
        ([[("1", 2, 4, "gather")], [("1", 2, 4, "gather")], [("0", 3, 7, "barrier")]], False),
        # The sender has left a slow broadcast, and waits in the same group or in another.
        ([[("0", 3, 8, "barrier")], *[[("0", 3, 7, "broadcast")]] * 2], False),
        (
            [[("1", 3, 2, "barrier"), ("0", 3, 7, "broadcast", True)], *[[("0", 3, 7, "broadcast")]] * 2],
            False,
        ),
        ([[("1", 3, 2, "barrier"), ("0", 3, 6, "broadcast", True)], *[[("0", 3, 7, "broadcast")]] * 2], True),
        ([[], [("0", 3, 7, "barrier")], [("0", 3, 7, "all_reduce")]], False),
    ],
)
def test_collectives_that_do_not_match_are_proof(awaited, is_deadlock):
    seen = [Activity(NOW - 25, in_collective=True, awaited=[Awaited(*one) for one in own]) for own in awaited]
    assert bool(cause(*(runner(rank, activity=a) for rank, a in enumerate(seen)))) == is_deadlock


def test_a_silence_that_the_runners_could_not_see_does_not_count():
    def is_due(seen_s):
        return bool(
            cause(*(runner(rank, activity=Activity(NOW - 4000, quiet_s=seen_s)) for rank in range(3)))
        )

    assert (is_due(1799), is_due(1801)) == (False, True)


def trouble(kind, at_s, step, **more):
    return Fault(kind=kind, text="", since_unix_s=at_s, step=step, **more)


def test_the_training_before_another_kind_of_fault_counts_as_progress():
    early = [trouble("exception", 0, 30, signature="A"), trouble("exception", 60, 0, signature="B")]
    for signature in "BC":
        in_start_up = trouble("exception", 7300, 0, signature=signature)
        assert repeats.script_failure(in_start_up, [*early, trouble("lost", 7200, 0)])
        assert not repeats.script_failure(in_start_up, [*early, trouble("lost", 7200, 900)])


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


@pytest.mark.parametrize(
    ("steps", "is_blamed"),
    [((20, 20, 20), True), ((20, 20, 19), True), ((20, 0, 0), True), ((40, 30, 28), False)],
)
def test_kills_are_the_scripts_unless_it_has_outlived_their_steps(steps, is_blamed):
    *earlier, last = (trouble("signal", 10 * at, step, status=-9) for at, step in enumerate(steps))
    assert bool(repeats.script_failure(last, earlier)) == is_blamed


def test_what_the_survivors_of_a_failure_save_is_no_progress():
    *earlier, last = (
        trouble("status", 10 * at, -1, attempt=at, ran_s=5, checkpoint_unix_s=10 * at - 9) for at in (1, 2, 3)
    )
    assert not earlier[1].has_progressed(earlier[0])
    assert not last.has_progressed(earlier[1])
    assert replace(last, checkpoint_unix_s=26).has_progressed(earlier[1])


@pytest.mark.parametrize(
    ("kind", "status", "is_new", "is_blamed"),
    [
        ("status", 1, False, True),
        ("signal", -11, False, True),
        ("status", 1, True, False),
        ("signal", -9, False, False),
    ],
)
def test_a_file_that_a_failing_script_rewrites_is_no_progress(kind, status, is_new, is_blamed):
    *earlier, last = (
        trouble(
            kind,
            100 * at,
            -1,
            status=status,
            attempt=at,
            ran_s=90,
            checkpoint_unix_s=100 * at - 1,
            new_checkpoint_unix_s=100 * (at if is_new else 1) - 1,
        )
        for at in (1, 2, 3)
    )
    assert bool(repeats.script_failure(last, earlier)) == is_blamed


def test_a_suspected_hang_is_never_the_scripts():
    evidence = Evidence(Ground.SILENCE, "", wait=Wait(2000.0))
    *earlier, last = (trouble("hang", at, -1, evidence=evidence, place="ab"[at % 2]) for at in range(6))
    assert repeats.script_failure(last, earlier) is None
    assert repeats.hang_repeats(last, earlier) == 2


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


def raised(rank, *lines, storage=""):
    how = Failure("exception", lines[0], 1, NOW - 9, "train.py:7", list(lines), storage)
    return runner(rank, state="failed", changed_unix_s=NOW - 9, failure=how)


@pytest.mark.parametrize(
    ("lines", "kind", "may_be_script"),
    [
        (["ValueError: NCCL_DEBUG must be set"], "exception", True),
        (["RuntimeError: CUDA error: device-side assert triggered"], "exception", True),
        (["RuntimeError: CUDA error: unspecified launch failure"], "device", True),
        (["RuntimeError: CUDA error: invalid device ordinal"], "device", True),
        (["RuntimeError: CUDA driver initialization failed, you might not have a CUDA gpu."], "device", True),
        (["RuntimeError: from cudaGetDeviceCount(). Error 802: system not yet initialized"], "device", False),
        (["RuntimeError: CUDA error: Invalid access of peer GPU memory over nvlink or a"], "device", False),
        (["OSError: [Errno 116] Stale file handle"], "storage", False),
        (["DatasetGenerationError: it failed", "OSError: [Errno 5] Input/output error"], "storage", False),
        (["EndpointConnectionError: Could not connect to the endpoint URL: x"], "storage", False),
        (["DistBackendError: NCCL error in: a.cpp:9", "ncclSystemError: System call"], "network", False),
        (["DistBackendError: NCCL error in: a.cpp:9, invalid usage"], "connection", False),
        (
            ["DistBackendError: NCCL error in: a.cpp:9", "Cuda failure 2 'out of memory'"],
            "out_of_memory",
            False,
        ),
    ],
)
def test_an_error_is_classified_by_the_tables_of_diagnose(lines, kind, may_be_script):
    found = faults.find(observation(runner(0), raised(1, *lines), runner(2)), Hangs())
    assert (found.kind, bool(found.signature)) == (kind, may_be_script)


def test_any_error_is_the_storages_if_the_test_of_the_jobs_folders_fails():
    failing = raised(1, "KeyError: 'x'", storage="/data does not answer")
    assert cause(runner(0), failing, runner(2)) == ("storage", "n1")


def test_a_peer_that_has_exited_early_is_no_outage_of_the_network():
    lost = raised(1, "RuntimeError: [gloo/transport/tcp/pair.cc:5] Connection closed by peer")
    assert cause(runner(0), lost, runner(2)) == ("network", "n1")
    assert cause(runner(0, state="finished"), lost, runner(2)) == ("connection", "n1")


def test_pauses_grow_and_an_outage_is_never_the_scripts_but_has_an_end():
    row, at_s = [], 0.0
    while not repeats.has_outlasted(last := trouble("storage", at_s, 5), row):
        assert repeats.script_failure(last, row) is None
        at_s += 1 + repeats.pause_s(last, row)
        row.append(last)
    assert [repeats.pause_s(one, row[:at]) for at, one in enumerate(row[:7])] == [0, 2, 4, 8, 16, 32, 45]
    assert repeats.OUTAGE_S < at_s < repeats.OUTAGE_S + 50
    assert repeats.pause_s(trouble("storage", at_s, 6), row) == 0


def test_an_ambiguous_error_stays_unknown_on_one_node_and_is_the_scripts_on_two():
    *earlier, last = (trouble("device", at, -1, node="n1", signature="cuda.launch") for at in range(4))
    assert (repeats.script_failure(last, earlier), repeats.is_unknown(last, earlier)) == (None, True)
    assert "from n1 to n4" in repeats.script_failure(replace(last, node="n4"), earlier)[0]
    assert repeats.script_failure(replace(last, node="n4", signature=""), earlier) is None


@pytest.mark.parametrize(
    ("rhythm_s", "paused_s", "given_s", "limits_s"),
    [
        (0, 0, 0, (300, 1800)),
        (1, 1, 0, (20, 1800)),
        (10, 10, 0, (80, 1800)),
        (1, 400, 0, (1200, 1800)),
        (1, 900, 0, (2700, 2700)),
        (1, 400, 30, (30, 30)),
        (1, 1, 900, (20, 900)),
    ],
)
def test_a_hang_is_located_and_restarted_by_the_jobs_rhythm(rhythm_s, paused_s, given_s, limits_s):
    def is_hung(quiet_s, early):
        activity = Activity(NOW - quiet_s, NOW - quiet_s, paused_s, rhythm_s)
        seen = observation(*(runner(rank, activity=activity, hang_s=given_s) for rank in range(3)))
        return faults.find(seen, Hangs(), early=early) is not None

    for limit_s, early in zip(limits_s, (True, False), strict=True):
        assert (is_hung(limit_s - 1, early), is_hung(limit_s + 1, early)) == (False, True)


@pytest.mark.parametrize(("resumed_ago_s", "is_hung"), [(1, False), (19, False), (21, True)])
def test_the_wait_for_a_replacement_is_no_silence(resumed_ago_s, is_hung):
    activity = Activity(NOW - 90, NOW - 90, rhythm_s=1.0)
    seen = observation(*(runner(rank, activity=activity) for rank in range(3)))
    found = faults.find(replace(seen, resumed_unix_s=NOW - resumed_ago_s), Hangs(), early=True)
    assert (found is not None) == is_hung


def test_equal_stacks_are_grouped_and_the_odd_one_comes_first():
    waits = [
        "/v/site-packages/torch/distributed/distributed_c10d.py:9 in all_reduce",
        "/a/train.py:50 in main",
    ]
    places = {
        rank: ["/a/train.py:41 in load", "/a/train.py:48 in main"] if rank == 2 else waits
        for rank in range(4)
    }
    taken = (stacks.Taken(r, f"n{r}", Activity(), [Stack(1, at, "S", True)]) for r, at in places.items())
    groups = stacks.groups_of(taken)
    assert (stacks.headline(groups), stacks.odd_rank(groups).rank) == (
        "rank 2 on n2 is at train.py:41 in load",
        2,
    )
    assert stacks.lines(groups)[1].endswith(
        "wait at torch/distributed/distributed_c10d.py:9 in all_reduce, from train.py:50 in main"
    )


def test_no_rank_starts_where_a_process_cannot_be_killed():
    seen = observation(runner(0), runner(1, is_stuck=True), runner(2), runner(-1, state="idle", id="own"))
    found = place(Request(job="lm"), seen.launch, Fleet(nodes=seen.nodes, policy=Policy(), tenant=""))
    assert found.runners[1].of.id == "own"


def test_a_ranks_last_work_is_not_judged_by_the_rhythm_of_the_steps():
    waits = runner(0, activity=Activity(NOW - 200, NOW - 200, 1, 1))
    assert cause(waits, runner(1, state="finished"), runner(2, state="finished")) is None


def test_a_mismatch_goes_before_the_connections_that_it_has_closed():
    lost = raised(0, "RuntimeError: [gloo/transport/tcp/pair.cc:5] Connection closed by peer")
    mismatch = raised(
        1, "what(): [enforce fail at gloo/transport/tcp/pair.cc:4] op.preamble.length <= op.nbytes"
    )
    assert cause(lost, mismatch, runner(2)) == ("connection", "n1")
