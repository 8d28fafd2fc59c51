"""A real job whose loss goes wrong is taken back; a batch that does it twice is skipped, or pages."""

import os
import signal

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import AGREED, COMMAND, Training, Workstation
from support.marks import in_rotation

SNAPSHOTS, CHECKPOINTS = 'snapshots = 5\ncheckpoints = "off"', 'snapshots = "off"\ncheckpoints = 10'
SKIP, PAGE = '\ndivergence = "skip"', '\ndivergence = "page"'


def poisoned(machine: Workstation, kind: str, settings: str, poison: str) -> tuple[Training, int]:
    """Start a job, and spoil a step soon after it has begun to save. Return the job and that step."""
    training = Training(machine.folder, JOBS / "poisoned.py", 2)
    (machine.folder / ".gridctl").mkdir()
    (machine.folder / ".gridctl" / "policy.toml").write_text(f"[[protect]]\n{settings}\n")
    machine.launch("--nproc-per-node=2", command=(*COMMAND, kind))
    training.advances(25)

    def saves() -> bool:
        protection = machine.data("jobs", "train")["ranks"][0]["protection"]
        return bool(protection.get("replication") or protection.get("saving"))

    wait_for("it saves", saves)
    step = training.step() + 43
    (machine.folder / "out" / "poison").write_text(f"{step} {poison}")
    return training, step


def story(machine: Workstation) -> str:
    """Wait until the job's incident is closed, and return its page."""

    def closed() -> list[dict]:
        rows = machine.data("incidents", "--all") or []
        return (
            [row for row in rows if row["job"] and row["kind"] != "manual"]
            if all(row["state"] == "closed" for row in rows)
            else []
        )

    (row,) = wait_for("the incident is closed", closed)
    return " ".join(machine.do("incident", "show", row["id"]).split())


def check_final_state(machine: Workstation, training: Training, kind: str, left_out: int = -1) -> None:
    """Compare with a run without gridctl's launcher, whose script drops that step's update by itself."""
    training.stop_soon()
    assert machine.launchers[0].status() == 0
    reference = training.reference(machine.folder / "reference", kind, LEFT_OUT=str(left_out))
    for rank in range(2):
        assert training.rows(rank)[-1][:2] == reference.rows(rank)[-1][:2]


@pytest.mark.parametrize(
    ("kind", "settings", "what"),
    [
        ("ddp", SNAPSHOTS, "batch"),
        *in_rotation(("fsdp", CHECKPOINTS, "batch"), ("ddp", SNAPSHOTS + PAGE, "scale")),
    ],
    ids=["nan", "fsdp-checkpoint", "spike"],
)
def test_trouble_that_does_not_recur_is_undone_and_its_rank_is_tested(machine, kind, settings, what) -> None:
    training, step = poisoned(machine, kind, settings, f"1 {what} once")
    page = story(machine)
    assert f"at step {step}, first on rank 1" in page
    assert f"did not go wrong again at step {step}" in page
    assert "Rank 1 on" in page
    digest = machine.data("digest")
    assert ([fault["outcome"] for fault in digest["faults"]], digest["waiting"]) == (["recovered"], [])
    check_final_state(machine, training, kind)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("kind", "settings", "poison"),
    [
        ("ddp", SNAPSHOTS, "1 batch"),
        ("ddp", SNAPSHOTS, "01 batch"),
        ("ddp", SNAPSHOTS, "0 gradient"),
        ("fsdp", SNAPSHOTS, "1 batch"),
        ("ddp", CHECKPOINTS, "1 scale"),
    ],
    ids=["batch", "all-ranks", "gradient", "fsdp", "spike-checkpoint"],
)
def test_the_batch_that_does_it_twice_is_skipped_on_all_ranks(machine, kind, settings, poison) -> None:
    training, step = poisoned(machine, kind, settings + SKIP, poison)
    assert f"train trains on without step {step} " in story(machine) + " "
    assert f"{step}; NOT bit-identical" in machine.do("jobs", "train")
    digest = machine.data("digest")
    assert (digest["waiting"], digest["skipped_steps"]) == ([], {"train": [step]})
    assert "NOT bit-identical" in digest["summary"]
    check_final_state(machine, training, kind, step)


@pytest.mark.rotating
def test_by_default_a_loss_that_rises_is_only_reported(machine) -> None:
    training, step = poisoned(machine, "ddp", SNAPSHOTS, "1 scale")
    machine.launchers[0].says("gridctl: WARNING: ")
    training.advances(100)
    steps = [row[0] for row in training.rows(0)]
    assert step in steps
    assert steps == sorted(set(steps))
    training.stop_soon()
    assert machine.launchers[0].status() == 0


@pytest.mark.rotating
@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_an_unchanged_framework_script_skips_too(machine, kind) -> None:
    training, step = poisoned(machine, kind, SNAPSHOTS + SKIP, "1 batch")
    assert f"train trains on without step {step}" in story(machine)
    assert training.rows(0)[-1][1] != "nan"


@pytest.mark.rotating
def test_by_default_a_person_gets_the_step_the_batch_and_the_fix_and_a_skip_outlasts_a_restart(
    machine,
) -> None:
    training, step = poisoned(machine, "ddp", "snapshots = 5\ncheckpoints = 10", "1 batch")
    (waiting,) = wait_for("a person is needed", lambda: machine.data("digest")["waiting"])
    assert f"again the loss became NaN or infinite at step {step}, first on rank 1" in waiting["title"]
    assert f"loader had given {step % 25 + 1} batches of epoch {step // 25}" in waiting["title"]
    assert 'only `divergence = "skip"`' in waiting["why"]
    assert f"and skip step {step}" in " ".join(machine.do("incident", "show", waiting["incident"]).split())
    machine.launchers[0].says("gridctl: NEEDS YOU: train: again")
    machine.do("checkpoint", "stop", "train", *AGREED)
    refused = machine.gridctl("fix", "train", *AGREED)
    assert "later losses differ from a run that skips none; to accept that" in refused.stderr
    machine.do("recover", "apply", refused.stderr.split()[-1], *AGREED)
    wait_for("nobody is needed", lambda: machine.data("incidents") == [])
    page = " ".join(machine.do("incident", "show", waiting["incident"]).split())
    assert f"trains on without step {step}" in page
    before = len(training.rows(0))
    for rank in range(2):
        os.kill(training.pid(rank), signal.SIGKILL)
    training.advances(30)
    assert step in [row[0] for row in training.rows(0)[before:]]
    assert machine.data("digest")["waiting"] == []
    check_final_state(machine, training, "ddp", step)
