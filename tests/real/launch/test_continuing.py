"""A job that continues is the job that stopped, or it says so: with real launches, kills and stops."""

import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import Launcher, Workstation
from support.marks import in_full, in_rotation

SCRIPT = Path(__file__).parents[2] / "support" / "jobs" / "continued.py"


@pytest.fixture
def machine(machine: Workstation) -> Workstation:
    (machine.folder / "train.py").write_text(SCRIPT.read_text())
    (machine.folder / "rows.txt").write_text("".join(f"{row}\n" for row in range(60)))
    return machine


def launch(machine: Workstation, kind: str, *flags: str) -> Launcher:
    return machine.launch(*flags, command=("python", "train.py", kind))


def held(machine: Workstation, launcher: Launcher, step: int) -> int:
    """Let the job train up to a step, at which it only loops slowly. Return its process."""
    (machine.folder / "until").write_text(str(step))

    def last():
        assert launcher.process.poll() is None, launcher.log
        path = machine.folder / "steps"
        rows = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
        return rows and len(rows[-1]) == 2 and int(rows[-1][0]) >= step and int(rows[-1][1])

    return wait_for(f"step {step}", last)


def stopped_at(machine: Workstation, kind: str, step: int) -> Launcher:
    launcher = launch(machine, kind)
    held(machine, launcher, step)
    launcher.process.send_signal(signal.SIGTERM)
    assert launcher.status() == 75, launcher.log
    (machine.folder / "until").unlink()
    return launcher


def final(machine: Workstation) -> str:
    return json.loads((machine.folder / "final.json").read_text())


def undisturbed(machine: Workstation, kind: str) -> str:
    folder = machine.folder / "reference"
    folder.mkdir()
    (folder / "rows.txt").write_text((machine.folder / "rows.txt").read_text())
    (folder / "died").touch()
    command = ["python", "../train.py", kind]
    subprocess.run(command, cwd=folder, env=machine.environ, check=True, capture_output=True)
    return json.loads((folder / "final.json").read_text())


@pytest.mark.parametrize(
    "kind",
    [
        *in_full("llava"),
        "lightning",
        *in_rotation(
            "out of memory", "stream", "anchored", "just in time", "ignores data", "lightning with a tuner"
        ),
    ],
)
def test_one_rank_without_a_process_group_continues_exactly(machine, kind) -> None:
    stopped_at(machine, kind, 20)
    launcher = launch(machine, kind)
    step = int((machine.folder / "steps").read_text().split()[-2])
    os.kill(held(machine, launcher, step + 3), signal.SIGKILL)
    (machine.folder / "until").unlink()
    assert launcher.status() == 0, launcher.log
    assert final(machine) == undisturbed(machine, kind)
    assert "may differ" not in launcher.log
    assert "not bit-identical" not in launcher.log


@pytest.mark.rotating
def test_a_kill_before_gridctls_first_checkpoint_costs_no_variable(machine) -> None:
    (machine.folder / ".gridctl").mkdir(mode=0o700)
    (machine.folder / ".gridctl/policy.toml").write_text("[[protect]]\ncheckpoints = 50\n")
    launcher = launch(machine, "dies early")
    assert launcher.status() == 0, launcher.log
    assert "has lost variables: Steps.factor; the job starts again without that save" in launcher.log
    assert final(machine) == undisturbed(machine, "dies early")
    assert "not bit-identical" not in launcher.log


@pytest.mark.rotating
def test_a_sigterm_in_the_first_steps_saves(machine) -> None:
    assert " is written" in stopped_at(machine, "session", 1).log


@pytest.mark.matrix
def test_changed_data_ends_the_job_until_its_user_accepts_that(machine) -> None:
    stopped_at(machine, "session", 10)
    (machine.folder / "rows.txt").write_text("".join(f"{row}\n" for row in range(100, 160)))
    refused = launch(machine, "session")
    assert refused.status() == 75
    assert "its training data has changed since the job was saved" in refused.log
    accepted = launch(machine, "session", "--continue=train")
    assert accepted.status() == 0, accepted.log
    assert "not bit-identical" in accepted.log


@pytest.mark.rotating
@pytest.mark.parametrize("kind", ["session with random data", "session with unseeded augmentation"])
def test_a_job_that_is_random_by_design_is_not_stopped(machine, kind) -> None:
    stopped_at(machine, kind, 10)
    launcher = launch(machine, kind)
    assert launcher.status() == 0, launcher.log
    assert "not bit-identical" in launcher.log


@pytest.mark.rotating
def test_no_job_goes_on_from_a_save_without_its_place_in_the_data(machine) -> None:
    first = stopped_at(machine, "session with its own iterator", 10)
    assert "a later recovery would not be exact, since train.py:" in first.log
    refused = launch(machine, "session with its own iterator")
    assert refused.status() == 75
    assert "it lacks the job's place in the data" in refused.log


@pytest.mark.rotating
@pytest.mark.parametrize("kind", ["unadapted llava", "unadapted llava just in time"])
def test_a_frameworks_save_at_a_sigterm_keeps_the_present_names_of_the_weights(machine, kind) -> None:
    step = re.search(r"SIGTERM; step (\d+) is saved", stopped_at(machine, kind, 20).log)[1]
    launcher = launch(machine, kind)
    assert launcher.status() == 0, launcher.log
    assert f"Trainer resumes from step {step}," in launcher.log
    assert final(machine) == undisturbed(machine, kind)


@pytest.mark.rotating
def test_a_frameworks_resume_that_loses_the_place_in_a_stream_is_not_trained_on(machine) -> None:
    stopped_at(machine, "unadapted stream", 20)
    launcher = launch(machine, "unadapted stream")
    assert launcher.status() == 0, launcher.log
    assert "has lost its place in a later pass of the stream" in launcher.log
    assert final(machine) == undisturbed(machine, "unadapted stream")


@pytest.mark.rotating
def test_the_author_learns_which_weights_the_scripts_own_resume_has_lost(machine) -> None:
    kind = "llava that resumes"
    subprocess.run(["python", "train.py", kind], cwd=machine.folder, env=machine.environ, check=True)
    launcher = launch(machine, kind)
    assert launcher.status() == 0, launcher.log
    assert "THE SCRIPT'S OWN resume from out/checkpoint-70 has lost weights: model.model." in launcher.log
    assert "not bit-identical" in launcher.log


SAVES_ONLY_ITS_BODY = """\
import os, signal, torch
model = torch.nn.ModuleDict({"body": torch.nn.Linear(1, 4), "head": torch.nn.Linear(4, 1)})
optimizer = torch.optim.SGD(model.parameters())
is_resumed = os.path.exists("last.pt")
if is_resumed:
    model["body"].load_state_dict(torch.load("last.pt"))
model["head"](model["body"](torch.ones(1))).sum().backward()
optimizer.step()
if not is_resumed:
    torch.save(model["body"].state_dict(), "last.pt")
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_the_author_of_a_plain_loop_learns_that_too(machine) -> None:
    (machine.folder / "train.py").write_text(SAVES_ONLY_ITS_BODY)
    launcher = launch(machine, "plain")
    assert launcher.status() == 0, launcher.log
    lost = "has not restored these weights: ModuleDict.head.bias, ModuleDict.head.weight"
    assert f"THE SCRIPT'S OWN resume from last.pt {lost}" in launcher.log
    assert "not bit-identical" in launcher.log
