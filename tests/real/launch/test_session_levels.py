"""A script with a `Session` below the level `live`, on torch's own process groups."""

import os
import signal
import subprocess
import sys

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import AGREED, SESSION, Training, Workstation

TWO = "--nproc-per-node=2"
AT_CHECKPOINT = "--protect=checkpoint"
#: Ends the script if anything of gridagent's stands in for torch's groups. torchrun's reference has no level.
OWN_GROUPS = """
    if os.environ.get("GRIDAGENT_LEVEL"):
        assert type(dist.group.WORLD) is dist.ProcessGroup
        assert not hasattr(dist.distributed_c10d._new_process_group_helper, "__wrapped__")
"""


def checked_training(machine: Workstation) -> Training:
    training = Training(machine.folder, SESSION, 2)
    line = "    rank = dist.get_rank()\n"
    (machine.folder / "train.py").write_text(SESSION.read_text().replace(line, OWN_GROUPS + line))
    return training


def protections(machine: Workstation) -> list[dict]:
    return [rank["protection"] for rank in machine.data("jobs", "train")["ranks"]]


def wait_until_checkpoints_are_on(machine: Workstation) -> None:
    wait_for("checkpoints are on", lambda: all(one.get("saving") for one in protections(machine)))


def steps_of(training: Training, pid: int) -> list[int]:
    return [step for step, _, _, logger in training.rows(0) if logger == pid]


@pytest.mark.rotating
def test_a_kill_goes_back_to_a_checkpoint_and_sigterm_loses_no_step(machine, tmp_path) -> None:
    training = checked_training(machine)
    launcher = machine.launch(TWO, AT_CHECKPOINT)
    training.advances()
    wait_until_checkpoints_are_on(machine)
    wait_for("a checkpoint", lambda: all(one["saving"].get("step", -1) > 0 for one in protections(machine)))
    for one in protections(machine):
        assert (one["level"], one["mode"]) == ("checkpoint", "restart")
        assert (one["attempts"], one["replication"], one["structure"]) == (False, None, "")
    assert launcher.log.count("all ranks must restart (the job runs at the level checkpoint)") == 1
    assert "level checkpoint" in machine.gridctl("snapshot", "train", "--every=5", *AGREED).stderr

    first = training.pid(0)
    os.kill(training.pid(1), signal.SIGKILL)
    wait_for("rank 0 is restarted too", lambda: training.pid(0) != first)
    training.advances()
    second = training.pid(0)
    assert steps_of(training, second)[0] > 0

    wait_until_checkpoints_are_on(machine)
    launcher.process.terminate()
    assert launcher.status() == 75
    again = machine.launch(TWO, AT_CHECKPOINT)
    training.advances()
    assert steps_of(training, training.pid(0))[0] == steps_of(training, second)[-1] + 1
    training.stop_soon()
    assert again.status() == 0
    assert "protection-lost" not in {row["kind"] for row in machine.data("incidents", "--all")}
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_a_swap_is_a_restart_that_loses_no_step(machine, tmp_path) -> None:
    training = checked_training(machine)
    nodes = machine.nodes(2, 1, AT_CHECKPOINT)
    training.advances()
    wait_until_checkpoints_are_on(machine)
    first = training.pid(0)
    node = machine.data("jobs", "train")["ranks"][1]["node"]

    def planned() -> dict | None:
        """It is refused until the spare node has joined."""
        plan = machine.data("swap", "plan", node)
        return plan if plan and plan.get("runbook") else None

    plan = wait_for("a plan", planned)
    assert plan["runbook"] == "restart"
    assert plan["notes"][0] == "train cannot move live: it runs at the level checkpoint"
    machine.do("swap", "apply", plan["id"], *AGREED)
    training.advances()
    assert steps_of(training, training.pid(0))[0] == steps_of(training, first)[-1] + 1
    training.stop_soon()
    assert nodes[0].status() == 0
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_an_accelerate_session_continues_after_sigterm(machine, tmp_path) -> None:
    training = Training(machine.folder, SESSION.with_name("train_accelerate.py"), 2)
    launcher = machine.launch(TWO, AT_CHECKPOINT)
    training.advances()
    wait_until_checkpoints_are_on(machine)
    assert {one["level"] for one in protections(machine)} == {"checkpoint"}
    launcher.process.terminate()
    assert launcher.status() == 75
    assert "can move" not in launcher.log
    again = machine.launch(TWO, AT_CHECKPOINT)
    training.advances()
    training.stop_soon()
    assert again.status() == 0
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_at_the_level_restart_a_session_ignores_its_agent_and_waits_for_no_checkpoint(tmp_path) -> None:
    script = """
import torch, torch.distributed as dist
from gridagent.train import Session

dist.init_process_group("grid", store=dist.HashStore(), rank=0, world_size=1)
session = Session(model=torch.nn.Linear(1, 1))
for _ in session.steps(9):
    with session.attempt(end_step=True):
        pass
print(type(dist.group.WORLD).__name__, dist.get_backend())
print(session.is_owner, session.runtime.link, session.step)
"""
    ours = {
        "GRIDAGENT_LEVEL": "restart",
        "GRIDAGENT_RESUME": "1",
        "GRIDAGENT_SOCKET": str(tmp_path / "agent"),
    }
    done = subprocess.run(
        [sys.executable, "-c", script], env=os.environ | ours, capture_output=True, text=True, check=False
    )
    assert done.stdout == "ProcessGroup gloo\nTrue None 9\n", done.stderr
    assert "at the level restart" in done.stderr
