"""One job is one run in each tracker, and a process without the job's state reports and publishes nothing."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from support.fake_hub import fake_hub
from support.fleets.agents import DEADLINE_S, wait_for
from support.fleets.one_line import (
    AGREED,
    COMMAND,
    COUNTER,
    Launcher,
    Training,
    Workstation,
    swap_live,
)
from support.marks import in_full, in_rotation

COMPANIONS = Path(sys.prefix) / "companions"
TRACKED = COUNTER.with_name("tracked.py")
KINDS = ("session", "accelerate", "trainer", "lightning")
#: A process that continues a job first runs these again.
WARM_UP_STEPS = 4

pytestmark = pytest.mark.skipif(not COMPANIONS.exists(), reason="needs `make .venv/companions`")


@pytest.fixture
def machine(machine: Workstation) -> Workstation:
    machine.environ |= {
        "PYTHONPATH": str(COMPANIONS),
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        "MLFLOW_TRACKING_URI": f"file:{machine.folder}/mlruns",
        "MLFLOW_ALLOW_FILE_STORE": "true",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "HF_HUB_OFFLINE": "1",
    }
    return machine


def tracked(machine: Workstation) -> dict[str, dict[str, list]]:
    command = [sys.executable, TRACKED.with_name("read_trackers.py")]
    done = subprocess.run(
        command, cwd=machine.folder, env=machine.environ, capture_output=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def check_one_run(machine: Workstation, training: Training, *, killed: int) -> None:
    losses = {step: loss for step, loss, _, _ in training.rows(0)}
    of_killed = [step for step, _, _, pid in training.rows(0) if pid == killed]
    for tracker, runs in tracked(machine).items():
        assert len(runs) == 1, f"{tracker} has the runs {list(runs)}"
        ((name, points),) = runs.items()
        assert tracker != "mlflow" or name.endswith("FINISHED")
        false = [(step, loss) for step, loss in points if loss != pytest.approx(losses[step], 1e-5, 1e-9)]
        assert not false, tracker
        counts = Counter(step for step, _ in points)
        assert {counts[step] for step in range(1, WARM_UP_STEPS + 1)} == {1}, tracker
        # A killed process may have a point on its way, and W&B loses its whole buffer.
        missing = losses.keys() - counts.keys()
        assert missing <= set(of_killed if tracker == "wandb" else of_killed[-1:]), (
            f"{tracker} lacks the steps {sorted(missing)}"
        )


def stop(machine: Workstation, launcher: Launcher) -> None:
    wait_for("a checkpoint", lambda: machine.data("checkpoint", "list"))
    launcher.process.send_signal(signal.SIGTERM)
    assert launcher.status() != 0


@pytest.mark.parametrize("kind", [KINDS[0], *in_rotation(*KINDS[1:])])
def test_a_job_is_one_run_through_a_stop_and_a_restart(machine, kind) -> None:
    training = Training(machine.folder, TRACKED, 1)
    first = machine.launch(command=(*COMMAND, kind))
    training.advances(12)
    stop(machine, first)
    second = machine.launch(command=(*COMMAND, kind))
    training.advances()
    os.kill(killed := training.pid(0), signal.SIGKILL)
    training.advances()
    training.stop_soon()
    assert second.status() == 0
    check_one_run(machine, training, killed=killed)
    if kind == "session":
        assert len(set(re.findall(r"scales by [0-9.]+", first.log + second.log))) == 1
    if kind == "lightning":
        assert len(list(machine.folder.glob("p/*"))) == 1, "its checkpoints are in the folder of the one run"


@pytest.mark.rotating
@pytest.mark.parametrize("kind", KINDS)
def test_and_through_a_proof_a_swap_and_a_kill(machine, kind) -> None:
    training = Training(machine.folder, TRACKED, 2)
    nodes = [machine.node(rank, "--nnodes=2", "--spares=1", command=(*COMMAND, kind)) for rank in range(3)]
    training.advances(12)
    wait_for("a proof", lambda: machine.gridctl("prove", "train", "--rank=0", *AGREED).returncode == 0)
    swap_live(machine, machine.data("jobs", "train")["ranks"][0]["node"])
    training.advances()
    os.kill(killed := training.pid(0), signal.SIGKILL)
    training.advances()
    training.stop_soon()
    assert [node.status() for node in nodes[1:]] == [0, 0]
    check_one_run(machine, training, killed=killed)


@pytest.mark.rotating
def test_a_fresh_job_is_a_new_run_also_under_an_earlier_name(machine) -> None:
    training = Training(machine.folder, TRACKED, 1)
    first = machine.launch(command=(*COMMAND, "session"))
    training.advances()
    stop(machine, first)
    training.stop_at(3)
    assert machine.launch("--fresh", command=(*COMMAND, "session")).status() == 0
    shutil.rmtree(machine.folder / ".gridctl")
    assert machine.launch(command=(*COMMAND, "session")).status() == 0
    assert [len(runs) for runs in tracked(machine).values()] == [3, 3, 3]


@pytest.mark.parametrize("ranks", [*in_full(1), *in_rotation(2)])
def test_skipped_folds_have_their_final_weights_and_publish_nothing(machine, tmp_path, ranks) -> None:
    training = Training(machine.folder, TRACKED, ranks)
    os.mkfifo(seen := tmp_path / "seen")
    with fake_hub() as hub, open(os.open(seen, os.O_RDWR | os.O_NONBLOCK), "rb", buffering=0) as pipe:
        line = {"command": (*COMMAND, "folds"), "SEEN": str(seen), **hub.environ}
        first = machine.launch(f"--nproc-per-node={ranks}", **line)
        training.advances(24)
        stop(machine, first)
        second = machine.launch(f"--nproc-per-node={ranks}", **line)
        training.advances()
        training.stop_soon()
        assert second.status() == 0
        computed = set(pipe.read(1 << 16).decode().splitlines())
    sums = json.loads((machine.folder / "out/sums-0.json").read_text())
    assert computed == {f"{fold} {total}" for fold, total in enumerate(sums)}
    assert hub.files == [(f"{fold}.txt", str(total).encode()) for fold, total in enumerate(sums)]
    assert hub.messages == [str(total).encode() for total in sums]
    for tracker, runs in tracked(machine).items():
        steps = sorted([step for step, _ in points] for points in runs.values())
        assert steps == [[*range(1, last + 1)] for last in (8, 8, training.step() - 16)], tracker
