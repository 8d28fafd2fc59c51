"""What a job's last lines and `gridctl jobs` say of its result: proved, doubtful, diverged, or left alone."""

import os
import re
import signal
import time

import pytest
import torch

from gridctl.launch.jobs import has_checkpoint
from support.fleets.agents import wait_for
from support.fleets.command_line import OnTerminal
from support.fleets.forkserver import JOBS
from support.fleets.one_line import COMMAND, Launcher, Training, Workstation
from support.fleets.planting import plant, status_after_restarts
from support.fleets.snapshot_steps import wait_for_budget

SAVE_STEPS = 50
QUICK = {"GRIDCTL_DEMO_STEP_S": "0.04"}


def judged(machine: Workstation, ranks: int, policy: str = f"checkpoints = {SAVE_STEPS}") -> Training:
    (machine.folder / ".gridctl").mkdir()
    (machine.folder / ".gridctl" / "policy.toml").write_text(f"[[protect]]\n{policy}\n")
    return Training(machine.folder, JOBS / "judged.py", ranks)


def set_step(training: Training, name: str, step: int) -> None:
    (training.folder / "out" / name).write_text(str(step))


def kill_after_a_save(machine: Workstation, training: Training, *, bends: bool = False) -> int:
    """Have the rank die 30 steps after a checkpoint or a snapshot, and return the step of that."""

    def saves() -> bool:
        ranks = (machine.data("jobs", "train") or {}).get("ranks") or [{"protection": {}}]
        return bool(ranks[0]["protection"].get("saving") or ranks[0]["protection"].get("replication"))

    wait_for("it saves", saves)
    saved = (training.step() + 15) // SAVE_STEPS * SAVE_STEPS + SAVE_STEPS
    set_step(training, "kill", saved + 30)
    if bends:
        set_step(training, "bend", saved + 12)
    return saved


def verdicts(machine: Workstation, verdict: str) -> list[dict]:
    return [run for run in machine.data("run", "list") or [] if run["repeats"] == verdict]


def outcome(launcher: Launcher) -> str:
    return re.findall(r"gridctl: job train has (?!\d).*", launcher.log)[-1]


@pytest.mark.matrix
def test_a_job_is_unmarked_until_a_late_repeated_step_differs_and_then_stays_marked(machine) -> None:
    training = judged(machine, 1)
    set_step(training, "overflow", 8)
    launcher = machine.launch(**QUICK)
    training.advances(20)
    kill_after_a_save(machine, training)
    (run,) = wait_for("the proof", lambda: verdicts(machine, "identical"))
    assert int(re.fullmatch(r"proved for (\d+) repeated steps", run["repeats_text"])[1]) > 20
    launcher.says("proved for")
    assert "bit-identical" not in launcher.log
    assert "DIVERGED" not in launcher.log

    saved = kill_after_a_save(machine, training, bends=True)
    cause = f"not bit-identical: in the repeated step {saved + 12}, rank 0's loss"
    launcher.says(f"the job is {cause}")
    assert cause in " ".join(machine.do("jobs", "train").split())
    launcher.process.send_signal(signal.SIGTERM)
    assert launcher.status() == 75
    assert cause in outcome(launcher)
    assert "it has saved its last step" in launcher.log
    assert machine.data("jobs", "train")["remarks"]["doubts"] == [
        outcome(launcher).partition("identical: ")[2]
    ]

    last_step = training.step() + 10
    training.stop_at(last_step + 1)
    set_step(training, "nan", last_step)
    launcher = machine.launch(**QUICK)
    assert launcher.status() == 0
    assert "has diverged: its weights are NaN" in outcome(launcher)
    assert cause in outcome(launcher)
    assert "train has diverged; train is not bit-identical" in launcher.log
    (job,) = machine.data("jobs")
    assert (job["state"], len(job["remarks"]["doubts"])) == ("diverged", 1)
    assert cause in " ".join(machine.do("jobs").split())
    journal = "".join(file.read_text() for file in (training.job().home).rglob("journal/*.jsonl"))
    assert journal.count("train is not bit-identical") == 1
    console = OnTerminal(machine.folder / ".gridctl", "tui", TERM="xterm")
    try:
        console.sees("(?s)diverged at .*not bit-identical")
    finally:
        console.kill()
        console.ends()


@pytest.mark.rotating
@pytest.mark.parametrize("bends", [False, True])
def test_all_steps_after_a_snapshot_are_compared(machine, bends) -> None:
    training = judged(machine, 2, f'snapshots = {SAVE_STEPS}\ncheckpoints = "off"\noverhead = "0.01%"')
    launcher = machine.launch("--nproc-per-node=2", **QUICK)
    training.advances(20)
    wait_for_budget(machine)
    saved = kill_after_a_save(machine, training, bends=bends)
    run = wait_for("the verdict", lambda: verdicts(machine, "differs" if bends else "identical"))[0]
    assert run["identity"] == ("no" if bends else "yes")
    assert re.match(
        rf"in the repeated step {saved + 12}," if bends else r"proved for \d\d r", run["repeats_text"]
    )
    training.stop_at(training.step() + 100)
    assert launcher.status() == 0
    assert ("not bit-identical" in outcome(launcher)) == bends


@pytest.mark.rotating
def test_a_job_that_ends_within_its_repeated_steps_says_how_many_were_compared(machine) -> None:
    training = judged(machine, 1)
    launcher = machine.launch(**QUICK)
    training.advances(20)
    saved = kill_after_a_save(machine, training)
    wait_for("the kill", lambda: not (machine.folder / "out" / "kill").exists())
    training.stop_at(saved + 10)
    assert launcher.status() == 0
    assert re.search(r"equal in 10 of \d\d repeated steps", launcher.log)
    assert "proved" not in launcher.log
    assert outcome(launcher).endswith("has finished")


@pytest.mark.rotating
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_job_without_a_good_step_has_diverged(machine, ranks) -> None:
    training = judged(machine, ranks)
    set_step(training, "nan", 0)
    training.stop_at(8)
    launcher = machine.launch(f"--nproc-per-node={ranks}", **QUICK)
    assert launcher.status() == 0
    assert "has diverged" in outcome(launcher)
    assert "no faults" not in launcher.log


@pytest.mark.rotating
@pytest.mark.parametrize("words", [(), ("--clears",)])
def test_a_script_that_begins_again_after_long_training_is_ended_before_it_saves(machine, words) -> None:
    training = Training(machine.folder, JOBS / "saves_by_itself.py", 2)
    training.stop_at(60)
    command = (*COMMAND, *words, "--kills", "25")
    launcher = machine.launch("--nproc-per-node=2", command=command, **QUICK)
    training.advances(1)
    os.utime(training.job().start(1) / "start.json", (time.time() - 3600,) * 2)
    assert launcher.status() == 75
    for text in (
        "everything is kept",
        "60 min of training in out/saves/step-20.pt",
        "--resume-args",
        "--fresh",
    ):
        assert text in outcome(launcher)
    assert "60 min of training" in machine.data("jobs", "train")["why"]
    assert "not bit-identical" not in outcome(launcher)
    assert "runner has exited" not in launcher.log
    died_unix_s = training.rows(0)[24][2]
    saves = sorted((machine.folder / "out" / "saves").iterdir())
    assert [torch.load(file)["step"] for file in saves if file.stat().st_mtime < died_unix_s] == [10, 20]


@pytest.mark.rotating
def test_a_script_that_had_saved_nothing_in_long_training_is_ended_after_its_restart(machine) -> None:
    training = Training(machine.folder, JOBS / "saves_by_itself.py", 2)
    training.stop_at(10**6)
    launcher = machine.launch("--nproc-per-node=2", command=(*COMMAND, "--kills", "9"))
    training.advances(1)
    os.utime(training.job().start(1) / "start.json", (time.time() - 3600,) * 2)
    assert status_after_restarts(launcher) == 75
    assert "has loaded no checkpoint after its restart" in outcome(launcher)


@pytest.mark.rotating
@pytest.mark.parametrize("fault", ["ours", "a kill"])
def test_a_session_is_not_restarted_without_the_state_of_its_long_training(machine, fault) -> None:
    is_ours = fault == "ours"
    training = judged(machine, 1, "checkpoints = 10" if is_ours else 'checkpoints = "off"')
    end_step = ("train/session.py", "        now_s = time.perf_counter()\n")
    agent = plant(machine, *([(end_step, "1 / (self.step - 55)")] if is_ours else []))
    with open(agent / "inject/resume/lost_training.py", "a") as module:
        module.write("GIVEN_UP_S_MAX = 2.0\n")
    if not is_ours:
        set_step(training, "kill", 80)
    launcher = machine.launch()
    assert status_after_restarts(launcher) == 75
    assert ("`--protect restart` does so" if is_ours else "it has no checkpoint") in outcome(launcher)
    assert [row[0] for row in training.rows(0)].count(0) == 1
    assert has_checkpoint(training.job()) == is_ours
