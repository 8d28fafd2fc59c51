"""A step that cannot be undone goes back to a snapshot, and the repeated steps say whether that was exact."""

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import COMMAND, PACE, Training, Workstation, workstation


@pytest.fixture
def machine(tmp_path) -> Iterator[Workstation]:
    with workstation(tmp_path / "project") as made:
        yield made


def killed(machine: Workstation, kind: str) -> tuple[Training, dict]:
    """Start a job with snapshots, and have a rank die. Return the job, and the run that has recovered it."""
    training = Training(machine.folder, JOBS / "hiding.py", 2)
    (machine.folder / ".gridctl").mkdir()
    (machine.folder / ".gridctl" / "policy.toml").write_text(
        '[[protect]]\nsnapshots = 10\ncheckpoints = "off"\n'
    )
    machine.launch("--nproc-per-node=2", command=(*COMMAND, kind))
    training.advances(25)
    wait_for("snapshots", lambda: machine.data("jobs", "train")["ranks"][0]["protection"].get("replication"))
    (machine.folder / "out" / "kill").touch()
    (machine.folder / "at").write_text(str(training.step() // 10 * 10 + 35))
    (machine.folder / "at").rename(machine.folder / "out" / "at")
    run = wait_for(
        "the recovery",
        lambda: next(
            (run for run in machine.data("run", "list") if run["identity"] and run["state"] == "done"), None
        ),
    )
    return training, run


def check_final_state(machine: Workstation, training: Training, kind: str) -> None:
    training.stop_soon()
    assert machine.launchers[0].status() == 0
    reference = Training(machine.folder / "reference", training.script, 2)
    reference.stop_at(int((machine.folder / "stop").read_text()))
    (reference.folder / "out" / "at").write_text((machine.folder / "out" / "at").read_text())
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    environ = {**os.environ, **PACE, "GRIDCTL_DEMO_STEP_S": "0"}
    words = [*torchrun, "--nproc-per-node=2", *COMMAND[1:], kind]
    subprocess.run(words, cwd=reference.folder, env=environ, capture_output=True, check=True)
    for rank in range(2):
        assert {row[:2] for row in map(tuple, training.rows(rank))} == {
            row[:2] for row in map(tuple, reference.rows(rank))
        }


def test_a_step_that_cannot_be_undone_goes_back_to_a_snapshot_and_is_proved(machine) -> None:
    training, run = killed(machine, "change")
    assert (run["identity"], run["repeats"]) == ("yes", "identical")
    assert "proved for 5 repeated steps" in machine.do("run", "show", run["id"])
    check_final_state(machine, training, "change")
    for rank in range(2):
        logged = (machine.folder / "out" / f"log-{rank}").read_text().split()
        assert logged == [str(row[0]) for row in training.rows(rank)]


@pytest.mark.matrix
@pytest.mark.parametrize("kind", ["data", "slow", "numpy"])
def test_a_write_without_a_version_survives_a_kill_in_the_next_step(machine, kind) -> None:
    training, run = killed(machine, kind)
    assert run["identity"] == "yes"
    check_final_state(machine, training, kind)


@pytest.mark.matrix
def test_a_batch_whose_tensors_are_replaced_by_equal_copies_is_repeated(machine) -> None:
    training, run = killed(machine, "copy")
    assert (run["identity"], run["repeats"]) == ("yes", "")
    check_final_state(machine, training, "copy")


@pytest.mark.matrix
def test_state_that_no_snapshot_holds_is_never_called_identical(machine) -> None:
    _, run = killed(machine, "secret")
    assert (run["identity"], run["repeats"]) == ("no", "differs")
    assert "in the repeated step" in run["differs"][0]
    (waiting,) = wait_for("a person is told", lambda: machine.data("digest")["waiting"])
    assert waiting["severity"] == "critical"
    assert "in the repeated step" in " ".join(machine.do("incident", "show", waiting["incident"]).split())
