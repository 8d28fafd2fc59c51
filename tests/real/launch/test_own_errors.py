"""An error in gridagent's own code on one rank does not reach the script, and leaves no rank waiting."""

import json
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import Training, Workstation

PLANTED = Path(__file__).parents[2] / "support" / "jobs" / "planted.py"
SNAPSHOT = "transport.splitting:checksums"  # between two collectives of the ranks' meeting
CHECKPOINT = "checkpoint.saving:CheckpointSaver._stager"
DIGEST = "session:digests"
OTHERS = (
    "reporting.step_reports:LossWatch.take",
    "common.costs:CostMeter.step_ended",
    "reporting.report:StructureWatch.step_ended",
    "proof.proving:Proofs.step_ended",
    "proof.proving:Proofs.close",
)


def started(machine: Workstation, *targets: str) -> Training:
    training = Training(machine.folder, PLANTED, 2)
    (machine.folder / "out" / "planted").write_text("\n".join(targets))
    machine.launch("--nproc-per-node=2")
    training.advances()
    return training


def protection(machine: Workstation) -> dict:
    return machine.data("jobs", "train")["ranks"][1]["protection"]


def finish_in_the_first_processes(machine: Workstation, training: Training) -> str:
    """Return the job's log."""
    training.stop_soon()
    (launcher,) = machine.launchers
    assert launcher.status() == 0
    for rank in range(2):
        assert len({pid for _, _, _, pid in training.rows(rank)}) == 1
    assert "Traceback" not in launcher.log
    return launcher.log


@pytest.mark.rotating
def test_the_job_trains_on_and_reports_what_fails(machine) -> None:
    training = started(machine, SNAPSHOT, CHECKPOINT, DIGEST, *OTHERS)
    wait_for("snapshots fail", lambda: SNAPSHOT in protection(machine)["trouble"])
    wait_for(
        "checkpoints fail", lambda: CHECKPOINT in (protection(machine)["saving"] or {}).get("trouble", "")
    )
    log = finish_in_the_first_processes(machine, training)
    for target in (SNAPSHOT, CHECKPOINT, DIGEST, *OTHERS):
        assert log.count(f"planted in {target}") == 1, target
    out = machine.folder / "out"
    assert json.loads((out / "digests-1.json").read_text()) == {}
    assert json.loads((out / "digests-0.json").read_text())
    assert [row[0] for row in training.rows(1)] == list(range(training.step() + 1))


@pytest.mark.rotating
def test_an_error_in_every_meeting_takes_the_job_to_a_lower_level(machine, tmp_path) -> None:
    target = "replication.agreement:Agreement.meet"
    training = started(machine, target)
    machine.launchers[0].says(f"planted in {target}")
    training.advances(30)
    assert protection(machine)["level"] != "live"
    training.stop_soon()
    assert machine.launchers[0].status() == 0
    training.check_against_torchrun(tmp_path / "reference")
