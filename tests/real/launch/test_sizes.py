"""`gridctl launch --nnodes MIN:MAX`: without a spare the job goes on smaller, and it grows back unasked."""

import os
import re
import signal
import sys
import time
from pathlib import Path

import pytest

from gridctl.cli.exits import Exit
from support.fleets.agents import wait_for
from support.fleets.one_line import AGREED, Launcher, Workstation
from support.fleets.resized import SAMPLES, ResizedTraining
from support.manual import page_shows

SNAPSHOT_STEPS = 10
RARE_CHECKPOINTS = f'[[protect]]\ncheckpoints = "1h"\nsnapshots = {SNAPSHOT_STEPS}\n'


def node(machine: Workstation, training: ResizedTraining, rank: int, *flags: str) -> Launcher:
    return machine.node(rank, "--nnodes=2:4", *flags, command=training.command)


def training_of(script: str, machine: Workstation, monkeypatch) -> ResizedTraining:
    if "zero" in script:
        monkeypatch.setenv("PYTHONPATH", f"{sys.prefix}/deepspeed", prepend=os.pathsep)
        machine.environ["PYTHONPATH"] = os.environ["PYTHONPATH"]
    return ResizedTraining(machine.folder, *script.split())


def has_checkpoint(machine: Workstation) -> None:
    wait_for("a checkpoint", lambda: machine.data("checkpoint", "list"))


@pytest.mark.rotating
@pytest.mark.parametrize(
    "script",
    [
        "own_loop fsdp 1",
        "own_loop hsdp 1",
        "with_trainer",
        "with_trainer adapts",
        "with_lightning",
        "with_accelerate",
        "with_deepspeed zero3",
        "with_deepspeed zero2 round_robin_gradients",
        "with_trainer zero3",
        "with_accelerate zero1",
        "with_lightning zero2",
    ],
)
def test_a_job_goes_from_four_nodes_to_two_and_back_and_trains_the_same(
    machine, tmp_path, monkeypatch, script
) -> None:
    training = training_of(script, machine, monkeypatch)
    nodes = [node(machine, training, rank) for rank in range(4)]
    training.trains_on(4, 15)
    has_checkpoint(machine)
    nodes[1].lose()
    training.trains_on(2, 15)
    nodes[0].says("its global batch stays the same")
    assert "2 of 4 ranks, within --nnodes 2:4" in machine.do("jobs", "train")
    nodes[1] = node(machine, training, 1)
    if "zero" in script:  # DeepSpeed starts so slowly that growing would pay only after minutes
        wait_for("it grows", lambda: machine.gridctl("grow", "train", *AGREED).returncode == 0)
    training.trains_on(4)
    assert "2 ranks for " in machine.do("jobs", "train")
    training.stop_soon()
    assert [one.status() for one in nodes] == [0] * 4
    assert training.sizes() == [4, 2, 4]
    assert training.repeated_steps(2) == 0
    if "lightning" in script:
        assert os.listdir(machine.folder / "out" / "lightning_logs") == ["version_0"]
    training.check_same_training(tmp_path / "reference")
    machine.has_recovered(1)
    assert "train ran on fewer ranks" in nodes[0].log
    assert "zero" in script or any("train grows onto " in one.log for one in nodes)
    assert machine.data("digest")["waiting"] == []
    (span,) = machine.data("sql", "SELECT * FROM job_sizes")
    assert (span["ranks"], span["full_ranks"], span["missing_gpus"]) == (2, 4, 2)
    missing_gpu_h = machine.data("finops", "goodput")["missing_gpu_h"]
    assert missing_gpu_h == {"train": pytest.approx(2 * (span["until_unix_s"] - span["from_unix_s"]) / 3600)}


@pytest.mark.rotating
def test_lightning_counts_its_batches_for_the_size_at_which_it_continues(machine, tmp_path) -> None:
    training = ResizedTraining(machine.folder, "with_lightning")
    flags = ("--nnodes=1:2", "--nproc-per-node=2")
    nodes = [machine.node(rank, *flags, command=training.command) for rank in range(2)]
    training.trains_on(4, 15)
    has_checkpoint(machine)
    nodes[1].lose()
    training.trains_on(2)
    training.stop_soon()
    assert nodes[0].status() == 0
    machine.has_recovered(1)
    training.check_same_training(tmp_path / "reference")


def is_far_past_its_checkpoint(machine: Workstation, training: ResizedTraining) -> int:
    """Wait until repeating the steps would take longer than a conversion. Return the checkpoint's step."""
    has_checkpoint(machine)
    (checkpoint,) = machine.data("checkpoint", "list")

    def is_far() -> bool:
        ranks = machine.data("jobs", "train")["ranks"]
        parts = [rank["protection"] for rank in ranks]
        round_s = max(p["saving"].get("write_s", 0) for p in parts) + max(p["costs"]["copy_s"] for p in parts)
        steps = training.rows()[-1]["step"] - checkpoint["step"] - 2 * SNAPSHOT_STEPS
        return steps > 10 and steps * ranks[0]["step_s_median"] > 4 * round_s

    wait_for("the job is far past its checkpoint", is_far)
    return checkpoint["step"]


@pytest.mark.rotating
@pytest.mark.parametrize(
    "script",
    ["own_loop ddp 1", "own_loop fsdp 1", "own_loop hsdp 1", "with_trainer", "with_lightning zero2"],
)
def test_a_smaller_job_resumes_from_its_snapshots(machine, tmp_path, monkeypatch, script) -> None:
    training = training_of(script, machine, monkeypatch)
    (machine.folder / ".gridctl/policy.toml").write_text(RARE_CHECKPOINTS)
    flags = ("--nnodes=1:2", "--nproc-per-node=2")
    nodes = [machine.node(rank, *flags, command=training.command) for rank in range(2)]
    training.trains_on(4, 15)
    checkpoint_step = is_far_past_its_checkpoint(machine, training)
    nodes[0].lose()
    training.trains_on(2, 25)
    assert min(row["step"] for row in training.rows() if row["attempt"]) > checkpoint_step
    assert training.repeated_steps(1) <= 2 * SNAPSHOT_STEPS + 1
    assert machine.data("digest")["waiting"] == []
    training.stop_soon()
    assert nodes[1].status() == 0
    training.check_same_training(tmp_path / "reference")


@pytest.mark.rotating
def test_a_damaged_snapshot_leaves_a_smaller_job_its_checkpoint(machine) -> None:
    training = ResizedTraining(machine.folder, "own_loop", "ddp", "1")
    (machine.folder / ".gridctl/policy.toml").write_text(RARE_CHECKPOINTS)
    nodes = [machine.node(rank, "--nnodes=1:2", command=training.command) for rank in range(2)]
    training.trains_on(2, 15)
    checkpoint_step = is_far_past_its_checkpoint(machine, training)
    series = machine.data("jobs", "train")["ranks"][0]["protection"]["replication"]["series"]
    nodes[0].lose()
    nodes[1].says("FAULT at")
    for file in Path("/dev/shm").glob(f"**/{series}/0-*.snapshot"):
        file.write_bytes(file.read_bytes()[:-100])
    training.trains_on(1)
    assert min(row["step"] for row in training.rows() if row["attempt"]) == checkpoint_step
    assert "is unusable" in machine.do("audit", "export")
    wait_for("nobody is needed", lambda: machine.data("digest")["waiting"] == [])


def test_a_swap_without_a_spare_and_a_grow_lose_no_step(machine, tmp_path) -> None:
    training = ResizedTraining(machine.folder, "own_loop", "ddp", "2")
    nodes = [machine.node(rank, "--nnodes=1:2", command=training.command) for rank in range(2)]
    training.trains_on(2, 12)
    has_checkpoint(machine)
    first = machine.data("jobs", "train")["ranks"][0]["node"]
    plan = machine.data("swap", "plan", first)
    assert (plan["resize"], plan["cost"]["steps_lost"]) == ({"ranks_from": 2, "ranks_to": 1}, 0)
    text = " ".join(plan["notes"])
    assert "NOT bit-identical" in text
    assert "each GPU needs as much memory as before" in text
    machine.do("swap", "apply", plan["id"], *AGREED)
    training.trains_on(1, 12)
    page_shows("train/sizes.md", "".join(one.log for one in nodes))
    refused = machine.gridctl("grow", "train", *AGREED)
    assert (refused.returncode, "cordoned" in refused.stderr) == (Exit.REFUSED, True), refused.stderr
    machine.do("uncordon", first, *AGREED)
    machine.do("grow", "train", *AGREED)
    training.trains_on(2)
    training.stop_soon()
    assert [one.status() for one in nodes] == [0, 0]
    assert [training.repeated_steps(attempt) for attempt in (1, 2)] == [0, 0]
    training.check_same_training(tmp_path / "reference", full_ranks=2)


@pytest.mark.rotating
@pytest.mark.parametrize("victim", [0, 1])
def test_a_job_goes_on_without_a_node_that_is_preempted_and_loses_no_step(machine, tmp_path, victim) -> None:
    """Its steps of six batches fit three nodes and two."""
    training = ResizedTraining(machine.folder, "own_loop", "ddp", "2")
    nodes = [machine.node(rank, "--nnodes=2:3", command=training.command) for rank in range(3)]
    training.trains_on(3, 12)
    has_checkpoint(machine)
    nodes.pop(victim).process.send_signal(signal.SIGTERM)
    training.trains_on(2, 25)
    training.stop_soon()
    assert [one.status() for one in nodes] == [0, 0]
    assert training.repeated_steps(1) == 0
    training.check_same_training(tmp_path / "reference", full_ranks=3)


@pytest.mark.rotating
def test_a_maintenance_without_spares_shrinks_the_job_which_then_grows_back(machine, tmp_path) -> None:
    training = ResizedTraining(machine.folder, "own_loop", "ddp", "2")
    nodes = [machine.node(rank, "--nnodes=2:3", command=training.command) for rank in range(3)]
    training.trains_on(3, 12)
    has_checkpoint(machine)
    due = machine.data("jobs", "train")["ranks"][1]["node"]
    plan = machine.data("maintain", "plan", "--window=now+1h", f"--nodes={due}", "--work=none", "--soak=1s")
    assert "restart on fewer nodes" in str(plan)
    machine.do("maintain", "apply", plan["id"], *AGREED)
    training.trains_on(2)
    training.trains_on(3)
    training.stop_soon()
    assert [one.status() for one in nodes] == [0] * 3
    assert [training.repeated_steps(attempt) for attempt in (1, 2)] == [0, 0]
    assert machine.data("digest")["waiting"] == []
    training.check_same_training(tmp_path / "reference", full_ranks=3)


@pytest.mark.rotating
def test_a_maintenance_that_has_lost_its_spare_does_not_shrink_the_job_unannounced(machine) -> None:
    training = ResizedTraining(machine.folder, "plain")
    flags = ("--nnodes=1:2", "--spares=1")
    nodes = [machine.node(rank, *flags, command=training.command) for rank in range(3)]
    training.trains_on(2, 12)
    wait_for("a spare is parked", lambda: [one for one in machine.data("spares") if one["state"] == "parked"])
    due = machine.data("jobs", "train")["ranks"][1]["node"]
    terms = ("--window=now+1h", f"--nodes={due}", "--work=none", "--soak=1s", "--checkpoint-age=0s")
    plan = machine.data("maintain", "plan", *terms)
    assert "fewer nodes" not in str(plan)
    nodes[2].process.terminate()
    nodes[2].status()
    machine.do("maintain", "apply", plan["id"], "--detach", *AGREED)
    wait_for("it says why", lambda: machine.data("maintain", "show", plan["id"])["visits"][0]["why"])
    training.trains_on(2, 60)
    assert {row["attempt"] for row in training.rows()} == {0}


@pytest.mark.rotating
def test_a_plain_script_starts_on_two_nodes_and_grows_with_its_own_checkpoint(machine) -> None:
    training = ResizedTraining(machine.folder, "plain")
    flags = ("--rdzv-conf=last_call_timeout=1", "--nproc-per-node=1")
    nodes = [node(machine, training, rank, *flags) for rank in (1, 3)]
    training.trains_on(2)
    nodes[0].says("has 2 ranks on 2 nodes of up to 4")
    nodes.append(node(machine, training, 0, *flags))
    training.trains_on(3)
    training.stop_soon()
    assert [one.status() for one in nodes] == [0] * 3
    assert training.sizes() == [2, 3]
    assert {len(step) for step in training.steps()} == {12}
    assert training.repeated_steps(1) <= 5


@pytest.mark.rotating
def test_a_script_that_fails_after_growing_goes_back_to_its_earlier_size_and_stays_there(machine) -> None:
    training = ResizedTraining(machine.folder, "plain", "file-per-rank")
    flags = ("--rdzv-conf=last_call_timeout=1", "--nproc-per-node=1")
    nodes = [node(machine, training, rank, *flags) for rank in (0, 1)]
    training.trains_on(2)
    nodes.append(node(machine, training, 2, *flags))
    wait_for("it is back", lambda: training.rows()[-1]["attempt"] > 1, 400)
    training.trains_on(2)
    wait_for("it grows no more", lambda: "failed at a larger size" in machine.do("audit", "export"), 400)
    training.stop_soon()
    assert [one.status() for one in nodes] == [0] * 3
    assert machine.data("digest")["waiting"] == []


@pytest.mark.rotating
def test_a_loop_that_would_change_its_batch_is_given_up_when_the_countdown_ends(machine) -> None:
    training = ResizedTraining(machine.folder, "own_loop", "ddp", "0")
    nodes = [machine.node(rank, "--nnodes=1:2", command=training.command) for rank in range(2)]
    training.trains_on(2, 12)
    nodes[0].says("the job changes its size only with --any-size")
    has_checkpoint(machine)
    nodes[1].lose()
    nodes[0].says("the job is given up")
    minutes, seconds = re.search(r"exits in (\d+):(\d+)", machine.do("jobs")).groups()
    shown_s = time.monotonic() + 60 * int(minutes) + int(seconds)
    nodes[0].says("exits with status 75")
    assert (int(minutes) <= 1, time.monotonic() > shown_s - 10) == (True, True)
    assert nodes[0].status() == 75
    (incident,) = [one for one in machine.data("incidents") if one["job"] == "train"]
    assert "session.accumulation()" in machine.do("incident", "show", incident["id"])


@pytest.mark.rotating
def test_with_any_size_such_a_loop_goes_on_and_says_that_its_batch_has_changed(machine) -> None:
    training = ResizedTraining(machine.folder, "own_loop", "ddp", "0")
    flags = ("--nnodes=1:2", "--any-size", "--nproc-per-node=2")
    nodes = [machine.node(rank, *flags, command=training.command) for rank in range(2)]
    training.trains_on(4, 12)
    has_checkpoint(machine)
    nodes[0].lose()
    training.trains_on(2, 50)
    nodes[1].says("its global batch has CHANGED")
    training.stop_soon()
    assert nodes[1].status() == 0
    read = [sample for step in training.steps() for row in step for sample in row["samples"]]
    assert sorted(read[:SAMPLES]) == sorted(read[SAMPLES : 2 * SAMPLES]) == list(range(SAMPLES))


@pytest.mark.rotating
def test_a_restart_whose_checkpoint_does_not_load_ends_the_job_and_says_why(machine) -> None:
    training = ResizedTraining(machine.folder, "own_loop", "ddp", "1")
    launcher = machine.launch("--nproc-per-node=2", command=training.command)
    training.trains_on(2, 12)
    has_checkpoint(machine)
    model = machine.folder / "common.py"
    model.write_text(model.read_text().replace("32", "128"))
    for rank in machine.data("jobs", "train")["ranks"]:
        os.kill(rank["pid"], signal.SIGKILL)
    assert launcher.status() == 75
    last_line = launcher.log.rpartition("job train has stopped")[2].splitlines()[0]
    assert all(text in last_line for text in ("its checkpoint does not load", "model/layers", "--fresh"))
    (waiting,) = machine.data("digest")["waiting"]
    assert "model/layers" in waiting["title"]
