"""Test, then blame: outages are waited out, and only a failure that follows the script is the script's."""

import os
import time
from pathlib import Path

import pytest

from gridctl.demo.night.fleet import JOB
from support.fleets.restarting import restart_fleet

STALE = "raise OSError(116, 'Stale file handle', 'data/shard-7')"
NOT_READY = "raise RuntimeError('cudaGetDeviceCount(). Error 802: system not yet initialized')"
NETWORK = "raise RuntimeError('NCCL error: remote process exited or there was a network error')"
LAUNCH_FAILURE = "raise RuntimeError('CUDA error: unspecified launch failure')"
ON_N2 = "if 'n2' in os.environ['GRIDAGENT_SOCKET']: "
FREEZER = Path("/sys/fs/cgroup/freezer")


def cordoned(fleet):
    return [status.node for status in fleet.statuses() if status.cordoned]


@pytest.mark.rotating
@pytest.mark.parametrize(("error", "ranks"), [(STALE, [1]), (NOT_READY, [0, 1, 2]), (NETWORK, [0])])
def test_an_outage_costs_no_job_no_node_and_none_of_the_restarts(error, ranks):
    with restart_fleet(spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=2")
        for rank in ranks:
            fleet.order(f"always-{rank}", error)
        fleet.until(lambda: "so it waits 8 s" in fleet.notes(), "the fourth failure")
        for rank in ranks:
            fleet.order(f"always-{rank}", "")
        fleet.trains_on()
        assert (fleet.nodes_of_ranks(), cordoned(fleet)) == (["n1", "n2", "n3"], [])
        assert fleet.digest().waiting == []


@pytest.mark.quick
def test_an_outage_is_waited_out_and_a_failure_that_stays_behind_was_the_nodes():
    with restart_fleet(spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=9")
        fleet.order("always-1", STALE)
        fleet.until(lambda: "so it waits" in fleet.notes(), "a wait")
        fleet.order("always-1", "")
        fleet.trains_on()
        assert (fleet.nodes_of_ranks(), cordoned(fleet)) == (["n1", "n2", "n3"], [])
        fleet.until(fleet.parked, "the spare")
        fleet.order("always-1", f"{ON_N2}raise ValueError('bad')")
        fleet.until(lambda: fleet.node_of(fleet.pid_of(1)) == "n4", "the other node")
        fleet.trains_on()
        assert fleet.digest().waiting == []


@pytest.mark.rotating
@pytest.mark.parametrize("error", ["raise ValueError('bad')", LAUNCH_FAILURE, "os.abort()"])
@pytest.mark.parametrize("is_the_node", [True, False])
def test_a_failure_is_the_scripts_only_if_it_follows_it_to_another_node(error, is_the_node):
    with restart_fleet(spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=9")
        fleet.until(fleet.parked, "the spare")
        fleet.order("always-1", ON_N2 * is_the_node + error)
        if is_the_node:
            fleet.until(lambda: fleet.node_of(fleet.pid_of(1)) == "n4", "the other node")
            fleet.trains_on()
            assert fleet.digest().waiting == []
            return
        assert 0 not in fleet.ended()
        (waiting,) = fleet.digest().waiting
        assert waiting.title.startswith(f"the script of {JOB} fails: rank 1 on n")
        assert ("rank 1 on n4" in fleet.notes(), cordoned(fleet)) == (True, [])


@pytest.mark.rotating
def test_a_child_that_keeps_printing_hides_no_hang():
    loop = "while sleep 0.5; do date | tee -a log; done"
    chatty = f"import subprocess; subprocess.Popen({loop!r}, shell=True, cwd=folder)"
    with restart_fleet() as fleet:
        fleet.run_one_by_one("--max-restarts=9", "--hang-timeout=4")
        fleet.order("once-0", chatty)
        until_s = time.monotonic() + 10  # a runner needs eight samples to know that the start-up is over
        fleet.until(lambda: time.monotonic() > until_s, "the start-up's end")
        fleet.order("once-1", "time.sleep(1e6)")
        fleet.until(lambda: fleet.digest().faults, "the hang")
        assert fleet.rungs() == ["restart"]
        (row,) = fleet.data("incidents", "--all")
        page = " ".join(fleet.cli("incident", "show", row["id"]).stdout.split())
        assert "rank 1 on n2 is at <string>:1 in <module>, from lockstep.py:" in page


@pytest.mark.rotating
@pytest.mark.skipif(
    not os.access(FREEZER, os.W_OK), reason="needs root, and the freezer of cgroups version 1"
)
def test_a_process_that_cannot_be_killed_makes_its_node_the_bad_one():
    group = FREEZER / f"gridctl-test-{os.getpid()}"
    with restart_fleet(spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=9")
        fleet.until(fleet.parked, "the spare")
        group.mkdir()
        try:
            (group / "cgroup.procs").write_text(str(stuck := fleet.pid_of(1)))
            (group / "freezer.state").write_text("FROZEN")
            os.kill(fleet.pid_of(0), 9)
            fleet.until(lambda: fleet.pid_of(1) != stuck, "its successor", 240.0)
            fleet.trains_on()
            assert (fleet.nodes_of_ranks(), cordoned(fleet)) == (["n1", "n4", "n3"], ["n2"])
        finally:
            (group / "freezer.state").write_text("THAWED")
            fleet.until(lambda: not (group / "cgroup.procs").read_text(), "it to exit")
            group.rmdir()
