"""A job whose state is in tensor subclasses trains as under torchrun, also through a kill and a swap."""

import os
import shutil
import signal

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import COMMAND, Training, Workstation, swap_live
from support.fleets.snapshot_steps import wait_for_budget


def prepared(machine: Workstation, monkeypatch, policy: str, script: str = "quantised_loop.py") -> Training:
    library = machine.folder.parent / "library"
    library.mkdir()
    shutil.copy(JOBS / "quantised.py", library)
    monkeypatch.setenv("PYTHONPATH", str(library), prepend=os.pathsep)
    machine.environ["PYTHONPATH"] = os.environ["PYTHONPATH"]
    (machine.folder / ".gridctl").mkdir()
    (machine.folder / ".gridctl" / "policy.toml").write_text(f"[[protect]]\n{policy}\n")
    return Training(machine.folder, JOBS / script, 2)


def protection(machine: Workstation) -> dict:
    return machine.data("jobs", "train")["ranks"][0]["protection"]


def kill_one(machine: Workstation, training: Training) -> None:
    survivor = training.pid(0)
    os.kill(training.pid(1), signal.SIGKILL)
    training.advances()
    assert training.pid(0) == survivor


def finish(machine: Workstation, training: Training, *arguments: str) -> None:
    training.stop_soon()
    assert {launcher.status() for launcher in machine.launchers} == {0}
    training.check_against_torchrun(machine.folder.parent / "reference", *arguments)


def test_a_kill_goes_back_to_a_snapshot_and_then_to_a_checkpoint(machine, monkeypatch) -> None:
    training = prepared(machine, monkeypatch, 'snapshots = 10\ncheckpoints = 10\noverhead = "0.01%"')
    machine.launch("--nproc-per-node=2", command=(*COMMAND, "Quantised"))
    training.advances(25)
    wait_for_budget(machine)
    kill_one(machine, training)
    wait_for("a checkpoint", lambda: (protection(machine).get("saving") or {}).get("step", 0) > 0)
    for pid in [training.pid(0), training.pid(1)]:
        os.kill(pid, signal.SIGKILL)
    training.advances()
    assert [row[0] for row in training.rows(0)].count(0) == 1
    finish(machine, training, "Quantised")


@pytest.mark.rotating
def test_a_swap_and_a_kill_between_votes_change_no_loss(machine, monkeypatch) -> None:
    training = prepared(machine, monkeypatch, 'snapshots = 10\noverhead = "off"')
    for at in range(3):
        machine.node(at, "--nnodes=2", "--spares=1", command=(*COMMAND, "Quantised"))
    training.advances(25)
    before = training.pid(1)
    swap_live(machine, machine.data("jobs", "train")["ranks"][1]["node"])
    training.advances()
    assert training.pid(1) != before
    kill_one(machine, training)
    finish(machine, training, "Quantised")


@pytest.mark.rotating
def test_a_subclass_that_cannot_move_costs_only_the_protection(machine, monkeypatch) -> None:
    training = prepared(machine, monkeypatch, "snapshots = 10\ncheckpoints = 10\ngrace_s = 1")
    machine.launch("--nproc-per-node=2", command=(*COMMAND, "Opaque"))
    training.advances(25)
    wait_for(
        "it says why",
        lambda: "class Opaque" in str(machine.data("incidents")),
    )
    finish(machine, training, "Opaque")
    assert len({row[3] for row in training.rows(0)}) == 1


@pytest.mark.rotating
@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "healthy"])
def test_trainer_with_the_8_bit_optimizer_of_torchao(machine, monkeypatch, is_killed) -> None:
    pytest.importorskip("torchao")
    training = prepared(machine, monkeypatch, "snapshots = 10\ncheckpoints = 10", "quantised_trainer.py")
    compiling = Training(machine.folder.parent / "compiling", training.script, 2)
    compiling.run_under_torchrun(1)  # fills Inductor's cache, which takes longer than a job is waited for
    machine.launch("--nproc-per-node=2")
    training.advances(25)
    wait_for("a checkpoint", lambda: (protection(machine).get("saving") or {}).get("step", 0) > 0)
    if is_killed:
        kill_one(machine, training)
    finish(machine, training)
    assert (machine.folder / "out" / "model.safetensors").exists()
