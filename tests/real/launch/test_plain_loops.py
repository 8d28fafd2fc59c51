"""A plain loop that nobody has changed is saved and continued, or is left to its own checkpoints."""

import os
import signal

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import COMMAND, COUNTER, PLAIN, Training, Workstation, swap_live
from support.fleets.snapshot_steps import wait_for_slots
from support.marks import first_in_ci

EPOCHS = COUNTER.with_name("epoch_loop.py")
FLAGS = ("--nproc-per-node=2", "--protect=checkpoint")
_LATE_READER = """\
        if step == 25 and rank:
            text.reader = iter(torch.utils.data.DataLoader(range(9)))
        step += 1
"""


def has_checkpoint(machine: Workstation) -> None:
    wait_for("a checkpoint", lambda: any(one["tiers"] for one in machine.data("checkpoint", "list") or ()))


def steps_repeated_after_a_kill(training: Training) -> int:
    before = training.pid(0)
    os.kill(training.pid(1), signal.SIGKILL)
    wait_for("a step of the next process", lambda: training.pid(0) != before)
    rows = training.rows(0)
    reached = max(step for step, _, _, pid in rows if pid == before)
    return reached + 1 - min(step for step, _, _, pid in rows if pid != before and step > reached - 99)


@pytest.mark.parametrize("arguments", first_in_ci("", "--fsdp"))
def test_a_loop_without_code_to_resume_outlives_a_kill_and_a_preemption(machine, tmp_path, arguments):
    training = Training(machine.folder, EPOCHS, 2)
    command = (*COMMAND, *arguments.split())
    launcher = machine.launch(*FLAGS, command=command)
    launcher.says("the loop at train.py:")
    has_checkpoint(machine)
    training.advances(2 * wait_for_slots(machine) + 8)
    assert steps_repeated_after_a_kill(training) <= wait_for_slots(machine) + 2
    machine.has_recovered(1)
    launcher.process.terminate()
    assert launcher.status() == 75
    rows = len(training.rows(0))

    launcher = machine.launch("--nproc-per-node=2", command=command)  # the job keeps its watcher
    training.advances()
    assert training.rows(0)[rows][0] == training.rows(0)[rows - 1][0] + 1
    training.stop_soon()
    assert launcher.status() == 0
    assert "may differ" not in launcher.log
    training.check_against_torchrun(tmp_path / "reference", *arguments.split())


def test_at_live_it_is_swapped_and_a_kill_restarts_it_from_its_slots(machine, tmp_path):
    training = Training(machine.folder, EPOCHS, 2)
    launchers = machine.nodes(2, 1, "--protect=live")
    training.advances(10)
    launchers[0].says("a crash or a hang: all ranks restart")
    before = training.pid(1)
    swap_live(machine, machine.data("jobs", "train")["ranks"][1]["node"])
    wait_for("a step of the spare", lambda: training.pid(1) != before)
    training.advances(2 * wait_for_slots(machine) + 8)
    has_checkpoint(machine)
    steps_repeated_after_a_kill(training)
    training.stop_soon()
    assert [launcher.status() for launcher in launchers] == [0, 0, 0]
    training.check_against_torchrun(tmp_path / "reference")


def test_a_loop_that_gains_what_no_save_can_hold_says_so_and_resumes_by_itself(machine, tmp_path):
    script = tmp_path / "late_reader.py"
    script.write_text(PLAIN.read_text().replace("        step += 1\n", _LATE_READER))
    training = Training(machine.folder, script, 2)
    launcher = machine.launch(*FLAGS)
    launcher.says("the level restart: its loop cannot be saved, since")
    assert "text.reader" in launcher.log
    wait_for(
        "no rank has a session",
        lambda: all(rank["protection"]["sessionless"] for rank in machine.data("jobs", "train")["ranks"]),
    )
    before = training.pid(0)
    steps_repeated_after_a_kill(training)
    assert min(step for step, _, _, pid in training.rows(0) if pid != before) % 10 == 0
    machine.has_recovered(1)
    launcher.process.terminate()
    launcher.status()

    launcher = machine.launch(*FLAGS)
    launcher.says("its level is restart: its loop cannot be saved")
    training.advances()
    training.stop_soon()
    assert launcher.status() == 0
    training.check_against_torchrun(tmp_path / "reference")
