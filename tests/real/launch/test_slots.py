"""With default settings, a kill takes a job back to its slots, and it ends as under torchrun."""

import os
import random
import signal
import time

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import COMMAND, SESSION, TRAINER, Training
from support.fleets.snapshot_steps import judged_recoveries, wait_for_slots
from support.marks import in_full

LIGHTNING = TRAINER.with_name("train_lightning.py")


def has_used_slots(run: dict) -> bool:
    """Unlike a snapshot, a slot needs no key."""
    names = {step["name"] for step in run["steps"]}
    return "fetch" in names and "unlock" not in names


@pytest.mark.parametrize(
    ("script", "arguments", "kills"),
    [
        (SESSION, (), 2),
        *in_full((SESSION, ("--fsdp",), 4), (TRAINER, (), 4), (LIGHTNING, (), 4)),
    ],
    ids=["ddp", "fsdp2", "trainer", "lightning"],
)
def test_kills_at_any_moment_go_back_to_slots_and_change_no_weight(machine, script, arguments, kills) -> None:
    chance = random.Random(0)
    training = Training(machine.folder, script, 2)
    launcher = machine.launch("--nproc-per-node=2", command=(*COMMAND, *arguments))
    training.advances()
    for count in range(1, kills + 1):
        steps = wait_for_slots(machine)
        training.advances(steps + 2)
        time.sleep(chance.random() / 10)  # to reach any phase of a step
        os.kill(training.pid(count % 2), signal.SIGKILL)
        wait_for("the recovery", lambda count=count: len(judged_recoveries(machine)) == count)
    runs = judged_recoveries(machine)
    assert {run["identity"] for run in runs} == {"yes"}
    assert any(map(has_used_slots, runs)), "a snapshot may be as new, but not each time"
    wait_for_slots(machine)
    assert "back to a slot" in " ".join(machine.do("jobs", "train").split())
    training.stop_soon()
    assert launcher.status() == 0
    assert "later losses may differ" not in launcher.log
    training.check_against_torchrun(machine.folder / "reference", *arguments)


@pytest.mark.parametrize(
    ("script", "arguments", "ranks", "kills"),
    [
        (SESSION, (), 2, 2),
        *in_full(
            (SESSION, (), 1, 2), (SESSION, ("--fsdp",), 2, 3), (TRAINER, (), 2, 3), (LIGHTNING, (), 2, 3)
        ),
    ],
    ids=["ddp", "single", "fsdp2", "trainer", "lightning"],
)
def test_at_the_level_checkpoint_all_ranks_restart_from_their_slots(machine, script, arguments, ranks, kills):
    chance = random.Random(0)
    training = Training(machine.folder, script, ranks)
    flags = (f"--nproc-per-node={ranks}", "--protect=checkpoint", f"--max-restarts={kills}")
    launcher = machine.launch(*flags, command=(*COMMAND, *arguments))
    training.advances()
    for count in range(1, kills + 1):
        steps = wait_for_slots(machine)
        training.advances(2 * steps + 2)
        time.sleep(chance.random() / 10)  # to reach any phase of a step
        before = training.pid(0)
        os.kill(training.pid(count % ranks), signal.SIGKILL)
        machine.has_recovered(count)
        wait_for("a step", lambda before=before: training.pid(0) != before)
        rows = training.rows(0)
        reached = max(step for step, _, _, pid in rows if pid == before)
        first = min(step for step, _, _, pid in rows if pid == rows[-1][3])
        assert reached - first <= steps
    wait_for_slots(machine)
    assert "back to a slot" in " ".join(machine.do("jobs", "train").split())
    training.stop_soon()
    assert launcher.status() == 0
    assert "later losses may differ" not in launcher.log
    training.check_against_torchrun(machine.folder / "reference", *arguments)
