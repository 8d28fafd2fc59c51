"""Any command is restarted in place, with real agents, runners and a controller."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from gridctl.demo.fleet import address, free_port, read_log
from gridctl.demo.night import faults
from gridctl.demo.night.fleet import JOB
from support.fleets.restarting import LOCKSTEP, RestartFleet, restart_fleet
from support.programs import need

RESTARTS = "--max-restarts=9"


def cordoned(fleet):
    return [status.node for status in fleet.statuses() if status.cordoned]


@pytest.mark.matrix
def test_a_crash_costs_no_spare_and_the_loss_of_rank_0s_node_costs_one():
    with restart_fleet(spares=1) as fleet:
        fleet.run_one_by_one(RESTARTS)
        faults.suffer(fleet, "crash", Random(1))
        assert (fleet.nodes_of_ranks(), cordoned(fleet)) == (["n1", "n2", "n3"], [])
        fleet.until(fleet.parked, "the spare")
        fleet.signal_node("n1", signal.SIGKILL)
        fleet.trains_on()
        assert fleet.nodes_of_ranks() == ["n4", "n2", "n3"]
        assert fleet.rungs() == ["restart", "restart"]
        assert fleet.digest().waiting == []
        fleet.finish()
        assert fleet.ended() == [-9, 0, 0]
        fleet.until(fleet.parked, "the spare to return to the pool")


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("code", "why", "first"),
    [
        ("raise ValueError(f'bad batch {os.getpid()}')", "the same exception came twice", "ValueError: bad"),
        ("raise MemoryError", "it is out of memory", "MemoryError"),
        ("os._exit(3)", "3 times without progress", "exited with status 3"),
    ],
)
def test_a_failure_of_the_script_pages_with_the_first_failure_and_blames_no_node(code, why, first):
    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS)
        fleet.order("always-1", code)
        assert set(fleet.ended()) == {3 if "_exit" in code else 1}
        (waiting,) = fleet.digest().waiting
        assert first in waiting.title
        assert why in fleet.notes()
        assert "recovered" not in [fault.outcome for fault in fleet.digest().faults]
        assert cordoned(fleet) == []


@pytest.mark.rotating
def test_a_script_that_saves_just_before_its_third_failure_has_made_progress():
    code = (
        "attempt = int(os.environ.get('GRIDAGENT_ATTEMPT', '0'))\n"
        # Under a new name: a file that a failing script has only rewritten is no progress.
        "if attempt == 2: time.sleep(2); saved.with_stem('later').write_text(str(step))\n"
        "if attempt <= 2: os._exit(3)"
    )
    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS)
        fleet.order("always-0", code)
        fleet.until(lambda: len(fleet.digest().faults) == 3, "three failures")
        fleet.trains_on()
        assert fleet.digest().waiting == []


@pytest.mark.rotating
def test_without_auto_the_ranks_wait_for_a_person_to_confirm_the_restart():
    with restart_fleet("") as fleet:
        fleet.run_one_by_one(RESTARTS)
        fleet.until(lambda: any(r.activity.checkpoint_unix_s for r in fleet.runners()), "a checkpoint")
        os.kill(old := fleet.pid_of(2), signal.SIGKILL)
        fleet.until(lambda: "operator needed" in fleet.notes(), "a proposal")
        assert (fleet.pid_of(2), fleet.exit_statuses()) == (old, [None] * 3)
        assert "since the script's last checkpoint" in fleet.cli("recover", "restart", JOB).stdout
        fleet.do("recover", "apply", fleet.data("recover", "restart", JOB)["id"])
        fleet.trains_on()
        fleet.until(lambda: fleet.data("incidents") == [], "the controller to see that progress")


@pytest.mark.matrix
def test_a_long_evaluation_or_save_is_no_hang_but_a_deadlock_is():
    save = "with open(folder / 'big.pt', 'wb', 0) as f: [(f.write(b'x'), time.sleep(0.5)) for _ in range(24)]"
    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS, "--hang-timeout=3")
        fleet.order("once-1", "time.sleep(1e6)")
        fleet.until(lambda: fleet.digest().faults, "the hang")
        fleet.trains_on()
        pid = fleet.pid_of(1)
        for code in (save, "compute(12)"):
            fleet.order("once-1", code)
            fleet.until(lambda: not (fleet.folder / "once-1").exists(), "it to begin")
            fleet.trains_on()
        assert (fleet.pid_of(1), fleet.rungs()) == (pid, ["restart"])


@pytest.mark.rotating
def test_a_command_that_is_no_python_is_found_stopped_and_leaves_no_process():
    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS, command=["sh", "-c", '"$@"; exit $?', "sh", *LOCKSTEP])
        old = [fleet.pid_of(rank) for rank in range(3)]
        os.kill(old[1], signal.SIGSTOP)
        fleet.trains_on()
        assert [fleet.node_of(pid) for pid in old] == [""] * 3
        assert "rank 1 on n2 is stopped" in fleet.notes()


@pytest.mark.rotating
def test_the_cap_on_restarts_holds_across_controllers():
    with restart_fleet() as fleet:
        fleet.run_one_by_one("--max-restarts=1")
        faults.suffer(fleet, "crash", Random(1))
        fleet.kill_controller()
        fleet.revive_controller()
        faults.crash(fleet, Random(2))
        assert fleet.ended() == [137] * 3
        assert "used all 1 of its restarts" in fleet.notes()


@pytest.mark.rotating
def test_a_job_that_a_person_ends_is_not_restarted_and_pages_nobody():
    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS)
        fleet.launchers[1].terminate()
        assert fleet.ended() == [143] * 3
        assert (fleet.data("run", "list"), fleet.digest().waiting) == ([], [])


@pytest.mark.rotating
def test_a_killed_runner_is_replaced_and_does_not_count_against_the_jobs_end():
    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS)
        fleet.launchers[1].kill()
        fleet.trains_on()
        assert "1 of 9 used" in fleet.cli("jobs", JOB).stdout
        fleet.launchers[0].terminate()
        fleet.until(lambda: "nobody is notified" in fleet.notes(), "the verdict on its end")
        assert fleet.digest().waiting == []


@pytest.mark.rotating
def test_with_no_rung_left_the_job_is_requeued_and_a_person_is_paged():
    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS)
        fleet.signal_node("n2", signal.SIGKILL)
        assert fleet.ended() == [75, -9, 75]
        assert "no rung is left" in fleet.notes()
        assert fleet.digest().waiting


@pytest.mark.rotating
def test_a_spare_task_of_the_job_replaces_a_lost_node_and_ends_with_the_job():
    with restart_fleet() as fleet:
        port = {"MASTER_ADDR": "127.0.0.10", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "4"}
        fleet.run(
            *(
                (
                    node,
                    [
                        sys.executable,
                        "-m",
                        *fleet.execute(node, RESTARTS, "--spares=1"),
                        *LOCKSTEP,
                        str(fleet.folder),
                    ],
                    {**port, "RANK": str(rank), "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"},
                )
                for rank, node in enumerate(("n1", "n2", "n3", "n3"))
            )
        )
        fleet.signal_node("n2", signal.SIGKILL)
        fleet.trains_on()
        assert fleet.nodes_of_ranks() == ["n1", "n3", "n3"]
        fleet.finish()
        assert fleet.ended() == [0, -9, 0, 0]


POD = """
import sys
from gridagent.common.clock import SystemClock
from gridagent.common.home import Home
from gridagent.runner.placement.pod.layout import Layout
from gridagent.runner.placement.pod.main import PodLauncher
hosts, index, port = [f"127.0.0.{10 + at}" for at in range(4)], int(sys.argv[1]), int(sys.argv[2])
layout = Layout("night", "uid", index, hosts[index], hosts, 1, 1, port + 1)
words = ["exec", f"--home={sys.argv[3]}", "--job=night", "--", *sys.argv[4:]]
sys.exit(PodLauncher(Home(sys.argv[3]), layout, words, SystemClock()).run(restarts=True))
"""


class PodNodes(RestartFleet):
    def _start_agent(self, node, *more):
        (self.root / node / "pods").mkdir(exist_ok=True)
        super()._start_agent(node, *more)

    def start_spares(self, *_):
        """The last pod is the spare."""


@pytest.mark.rotating
def test_pods_survive_a_crash_and_the_loss_of_index_0():
    with restart_fleet(spares=1, kind=PodNodes) as fleet:
        port, script = str(free_port()), [*LOCKSTEP, str(fleet.folder)]
        fleet.run(
            *(
                (
                    node,
                    [sys.executable, "-c", POD, str(index), port, str(fleet.root / node), *script],
                    {"POD_NAME": f"night-{index}", "POD_IP": address(node), "GRIDAGENT_MAX_RESTARTS": "9"},
                )
                for index, node in enumerate(fleet.nodes)
            )
        )
        faults.suffer(fleet, "crash", Random(1))
        fleet.signal_node("n1", signal.SIGKILL)
        fleet.trains_on()
        assert fleet.nodes_of_ranks() == ["n4", "n2", "n3"]
        fleet.finish()
        assert fleet.ended() == [-9, 0, 0, 0]


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("words", "options", "save_steps"),
    [
        (("swap", "n2"), ("--checkpoint-signal=USR1",), "1000000"),
        (("swap", "n2"), (), "150"),
        (("maintain", "apply"), (), "150"),
    ],
    ids=["asked", "awaited", "maintenance"],
)
def test_a_node_is_left_after_the_next_checkpoint(words, options, save_steps):
    with restart_fleet("", spares=1) as fleet:
        fleet.run_one_by_one(RESTARTS, *options, SAVE_STEPS=save_steps)
        fleet.until(fleet.parked, "the spare")
        if words[0] == "maintain":
            window = ("--window=now+1h", "--nodes=n2", "--work=none", "--soak=1s")
            words = (*words, fleet.data("maintain", "plan", *window)["id"])
        assert "work lost" in fleet.cli("swap", "plan", "n2").stdout
        fleet.do(*words)
        fleet.until(lambda: fleet.nodes_of_ranks() == ["n1", "n4", "n3"], "rank 1 to move")
        resumed = next(row[0] for row in read_log(fleet.folder, 1) if row[3] == fleet.pid_of(1))
        assert resumed > 12
        fleet.finish()
        assert fleet.ended() == [0, 0, 0]


@pytest.mark.rotating
def test_megatron_lms_own_flags_lose_no_iteration_to_a_swap():
    command = [sys.executable, str(Path(__file__).parents[2] / "support/jobs/like_pretrain.py")]
    with restart_fleet("", spares=1) as fleet:
        fleet.run_one_by_one(RESTARTS, "--checkpoint-signal=TERM", command=command)
        fleet.until(fleet.parked, "the spare")
        fleet.do("swap", "n2")
        fleet.until(lambda: fleet.nodes_of_ranks() == ["n1", "n4", "n3"], "rank 1 to move")
        fleet.until(lambda: fleet.data("jobs")[0]["step"] > 12, "its iteration")
        last = fleet.data("jobs")[0]["ranks"][2]
        assert last["loss"] == pytest.approx(1 / last["step"], rel=1e-5)
        fleet.finish()
        assert fleet.ended() == [0, 0, 0]
        steps = [row[0] for row in read_log(fleet.folder, 1)]
        assert steps == list(range(len(steps)))


@pytest.mark.rotating
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_rank_that_is_cut_off_writes_nothing_once_its_successor_runs():
    need("nft", "ip")
    path = os.pathsep.join(filter(None, (str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH"))))
    command = ["unshare", "--net", sys.executable, "-m", "support.fleets.cut_off"]
    assert subprocess.run(command, env={**os.environ, "PYTHONPATH": path}, check=False).returncode == 0


@pytest.mark.rotating
@pytest.mark.parametrize("cause", ["notice", "maintenance"])
def test_with_a_range_and_no_spare_a_job_leaves_a_node_and_returns_to_it(cause):
    def size():
        return sum(runner.state == "running" for runner in fleet.runners())

    with restart_fleet() as fleet:
        fleet.run_one_by_one(RESTARTS, "--nnodes=2:3", "--checkpoint-signal=USR1")
        notice = fleet.root / "n2" / "preemption"
        if cause == "notice":
            notice.write_text("5m")
        else:
            window = ("--window=now+1h", "--nodes=n2", "--work=none", "--soak=1s")
            fleet.do("maintain", "apply", fleet.data("maintain", "plan", *window)["id"])
        fleet.until(lambda: fleet.digest().smaller, "the job to shrink")
        notice.unlink(missing_ok=True)
        fleet.trains_on()
        fleet.until(lambda: size() == 3, "the job to grow")
        assert sorted(fleet.nodes_of_ranks()) == ["n1", "n2", "n3"]
        assert [(span.ranks, span.full_ranks) for span in fleet.digest().smaller] == [(2, 3)]
        assert fleet.digest().waiting == []
        fleet.finish()
        assert fleet.ended() == [0, 0, 0]
