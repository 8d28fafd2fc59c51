"""Whole launched jobs on a virtual clock keep the promises of `support.simulation.checks`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.marks import in_full

TESTS = Path(__file__).parents[1]
KNOWN = (
    *("outside-evaluation", "agent-cut", "agent-cut-with-spare", "quota", "thaw", "preempted-after-loss"),
    *("saves-and-fails", "nodes-lost-in-turn", "spares-replaced", "preempted-before-loss-is-seen"),
    *("followers-lost-in-turn", "blocked-behind-silent-agents", "killed-behind-silent-agents"),
    *("replaced-between-saves", "replaced-after-continuing", "only-node-lost"),
    *("only-node-cut-off", "only-node-gets-folder-back", "only-node-waits-for-storage"),
    *("only-node-heard-by-spare", "only-node-taken-for-lost"),
    *("full-before-restart", "full-after-restart", "killed-long-after-a-cut"),
    *("last-founder-lost", "full-while-resuming", "killed-after-a-stall", "leading-spare-lost"),
    "agent-cut-in-pause",
)


def play(*words: str, module: str = "support.simulation") -> str:
    """The command forks, which pytest's process must not."""
    command = [sys.executable, "-m", module, *words]
    environ = {**os.environ, "PYTHONPATH": str(TESTS)}
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.costly
def test_no_story_that_has_harmed_a_real_job_does_so_again() -> None:
    assert f"{len(KNOWN)} of {len(KNOWN)} stories pass" in play(*KNOWN)


@pytest.mark.costly
@pytest.mark.parametrize("keeper", ["bucket", *in_full("folder", "node")])
def test_the_simulation_patches_no_module_and_no_class(keeper, tmp_path) -> None:
    assert play("only-node-lost", keeper, str(tmp_path), module="support.simulation.patches") == "checked\n"


@pytest.mark.costly
def test_a_seed_replays_exactly() -> None:
    first, second = re.findall(r"log (\w+)", play("--minutes=5", "101") + play("--minutes=5", "101"))
    assert first == second


@pytest.mark.costly
@pytest.mark.parametrize("first", [0, 20, *in_full(40, 60, 80)])
def test_seeds_of_five_minutes(first) -> None:
    assert "20 of 20 stories pass" in play("--minutes=5", f"{first}-{first + 19}")


@pytest.mark.costly
def test_seeds_that_have_found_a_fault() -> None:
    seeds = ("127", "187", "190", "193", "217", "240", "314", "392", "472", "583", "594", "597", "620", "750")
    seeds += ("905", "1148", "1158", "1223")
    assert f"{len(seeds)} of {len(seeds)} stories pass" in play("--minutes=10", *seeds)


@pytest.mark.costly
def test_seeds_of_a_quarter_hour_that_have_found_a_fault() -> None:
    assert "5 of 5 stories pass" in play("--minutes=15", "3188", "3334", "3416", "3566", "2000299")


@pytest.mark.costly
def test_a_node_that_a_restart_has_left_behind_does_not_decide_the_jobs_status() -> None:
    assert "1 of 1 stories pass" in play("3692")


@pytest.mark.costly
def test_a_job_that_waits_for_a_silent_node_is_not_said_to_train_again() -> None:
    assert "3 of 3 stories pass" in play("3846", "3960", "4215")


@pytest.mark.costly
def test_a_script_is_not_blamed_because_another_fault_has_hidden_its_progress() -> None:
    assert "2 of 2 stories pass" in play("3965", "4529")


@pytest.mark.costly
def test_a_waiting_node_begins_no_second_job_after_a_suspension() -> None:
    assert "1 of 1 stories pass" in play("4334")


@pytest.mark.costly
def test_a_job_outlives_the_last_runner_that_knew_it() -> None:
    assert "1 of 1 stories pass" in play("4398")


@pytest.mark.costly
def test_a_suspension_does_not_count_as_the_silence_of_a_controller() -> None:
    assert "1 of 1 stories pass" in play("4797")


@pytest.mark.costly
def test_a_preempted_job_has_not_ended_while_its_ranks_wait_to_save() -> None:
    assert "1 of 1 stories pass" in play("5789")


@pytest.mark.costly
def test_nobody_is_woken_for_a_node_that_was_told_to_end_and_replaced() -> None:
    assert "FAILS" not in play("--minutes=10", "23") + play("5899")


@pytest.mark.costly
def test_nobody_is_woken_for_a_node_that_is_back_before_its_next_poll() -> None:
    assert "1 of 1 stories pass" in play("7473")


@pytest.mark.costly
def test_a_node_that_is_lost_with_the_controller_is_not_taken_for_an_earlier_one() -> None:
    assert "2 of 2 stories pass" in play("5969", "6208")


@pytest.mark.costly
def test_a_fault_is_not_over_because_another_node_is_told_to_end() -> None:
    assert "1 of 1 stories pass" in play("6215")


@pytest.mark.costly
def test_a_new_node_begins_no_second_job_beside_one_whose_folder_has_stalled() -> None:
    assert "1 of 1 stories pass" in play("6310")


@pytest.mark.costly
def test_a_spare_stays_with_a_job_whose_restart_is_called_off() -> None:
    log = play("--log", "restart-called-off")
    assert "is not stopped: the job has made progress" in log
    assert "gives up" not in log
    assert "recovered without a person" in log


@pytest.mark.costly
def test_seeds_whose_faults_come_while_rank_0_exports() -> None:
    assert "FAILS" not in play("--minutes=10", "3000000-3000011", "3000050", "3000070")


@pytest.mark.matrix
def test_seeds_of_an_hour_that_have_found_a_fault() -> None:
    seeds = ("2027", "2037", "2043", "2112", "2139", "2159", "2544", "2579", "3100", "4686", "4717")
    seeds += ("5074", "6032", "6059", "6276", "6433", "6437", "6502", "6525", "6540", "6555", "6559")
    seeds += ("6685", "7116", "7565", "8476", "8585", "8649", "9518", "9523", "9984", "10550", "11154")
    seeds += ("11175", "11380", "11624", "11682", "11843", "12199")
    assert f"{len(seeds)} of {len(seeds)} stories pass" in play(*seeds)


@pytest.mark.parametrize("first", in_full(*range(0, 100, 10)))
def test_seeds_of_an_hour(first) -> None:
    assert "10 of 10 stories pass" in play(f"{first}-{first + 9}")


@pytest.mark.costly
@pytest.mark.parametrize(("keeper", "seeds"), [("node", "3 31 55 93"), ("bucket", "57 61 76 1000002")])
def test_seeds_without_a_shared_folder(keeper, seeds) -> None:
    assert "FAILS" not in play("--minutes=10", f"--keeper={keeper}", *seeds.split())


@pytest.mark.costly
@pytest.mark.parametrize("keeper", ["node", "bucket"])
def test_the_only_node_never_trains_beside_its_successor(keeper) -> None:
    names = [name for name in KNOWN if name.startswith("only-node")]
    assert f"{len(names)} of {len(names)} stories pass" in play(f"--keeper={keeper}", *names)


@pytest.mark.parametrize("keeper", in_full("folder", "node", "bucket"))
def test_seeds_that_repeat_their_faults(keeper) -> None:
    assert "10 of 10 stories pass" in play("--minutes=25", f"--keeper={keeper}", "1000000-1000009")
