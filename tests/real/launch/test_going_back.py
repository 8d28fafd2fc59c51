"""Whatever a step does, a kill takes the job back, and the repeated steps say whether that was exact."""

import os
import re
import signal
import time

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import AGREED, COMMAND, SESSION, Training, Workstation
from support.fleets.snapshot_steps import wait_for_budget, wait_for_slots, wait_for_steps_after_a_snapshot


def started(
    machine: Workstation, kind: str, *, is_dear: bool = False, checkpoints: str = '"off"', budget: str = ""
) -> Training:
    """Start a job with snapshots, and with a slot in every step unless those are too dear."""
    training = Training(machine.folder, JOBS / "hiding.py", 2)
    (machine.folder / ".gridctl").mkdir()
    snapshots = "" if budget else "snapshots = 10"
    overhead = budget or ("0.01%" if is_dear else "off")
    (machine.folder / ".gridctl" / "policy.toml").write_text(
        f'[[protect]]\n{snapshots}\ncheckpoints = {checkpoints}\noverhead = "{overhead}"\n'
    )
    machine.launch("--nproc-per-node=2", command=(*COMMAND, kind))
    training.advances(25)
    wait_for("snapshots", lambda: protection(machine)["replication"]["cadence"].get("memory_steps"))
    return training


def protection(machine: Workstation) -> dict:
    return machine.data("jobs", "train")["ranks"][0]["protection"]


def is_judged(run: dict) -> bool:
    return bool(run["identity"]) and run["state"] == "done" and not run["is_comparing"]


def killed(machine: Workstation, kind: str, *, is_dear: bool = False, **policy: str) -> tuple[Training, dict]:
    """Start a job, and have a rank die. Return the job, and the run that has recovered it."""
    training = started(machine, kind, is_dear=is_dear, **policy)
    wait_for_budget(machine)
    if "budget" in policy:
        wait_for("a slot after every step", lambda: wait_for_slots(machine) == 1)
    (machine.folder / "out" / "kill").touch()
    (machine.folder / "at").write_text(str(training.step() // 10 * 10 + 35))
    (machine.folder / "at").rename(machine.folder / "out" / "at")
    run = wait_for(
        "the recovery",
        lambda: next(filter(is_judged, machine.data("run", "list")), None),
    )
    return training, run


def check_final_state(machine: Workstation, training: Training, kind: str) -> None:
    training.stop_soon()
    assert machine.launchers[0].status() == 0
    assert "later losses may differ" not in machine.launchers[0].log
    assert "not bit-identical" not in machine.launchers[0].log
    reference = Training(machine.folder / "reference", training.script, 2)
    (reference.folder / "out" / "at").write_text((machine.folder / "out" / "at").read_text())
    reference.run_under_torchrun(int((machine.folder / "stop").read_text()), kind)
    for rank in range(2):
        assert {row[:2] for row in map(tuple, training.rows(rank))} == {
            row[:2] for row in map(tuple, reference.rows(rank))
        }


@pytest.mark.rotating
def test_a_step_that_changes_its_parameters_goes_back_and_is_proved(machine) -> None:
    training, run = killed(machine, "change")
    assert (run["identity"], run["repeats"]) == ("yes", "identical")
    assert re.search(r"proved for \d+ repeated steps", machine.do("run", "show", run["id"]))
    check_final_state(machine, training, "change")
    for rank in range(2):
        logged = (machine.folder / "out" / f"log-{rank}").read_text().split()
        assert logged == [str(row[0]) for row in training.rows(rank)]


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("kind", "is_dear"), [("data", False), ("slow", False), ("numpy", False), ("data", True), ("numpy", True)]
)
def test_a_write_without_a_version_survives_a_kill_in_the_next_step(machine, kind, is_dear) -> None:
    training, run = killed(machine, kind, is_dear=is_dear)
    assert run["identity"] == "yes"
    check_final_state(machine, training, kind)


@pytest.mark.rotating
def test_a_batch_whose_tensors_are_replaced_by_equal_copies_is_repeated(machine) -> None:
    training, run = killed(machine, "copy")
    assert (run["identity"], run["repeats"]) == ("yes", "identical")
    check_final_state(machine, training, "copy")


@pytest.mark.rotating
@pytest.mark.parametrize("is_dear", [True, False])
def test_a_death_after_the_update_goes_back(machine, is_dear) -> None:
    training, run = killed(machine, "late", is_dear=is_dear)
    assert (run["identity"], run["repeats"]) == ("yes", "identical")
    check_final_state(machine, training, "late")


@pytest.mark.rotating
def test_a_survivor_that_is_slow_to_go_back_keeps_its_rank(machine) -> None:
    training, _ = killed(machine, "seek", is_dear=True)
    check_final_state(machine, training, "seek")
    assert not (machine.folder / "out" / "died").exists()
    assert "has come back" not in machine.launchers[0].log
    assert len({row[3] for row in training.rows(0)}) == 1, "one process has been rank 0"


@pytest.mark.rotating
@pytest.mark.parametrize("is_dear", [True, False])
def test_a_death_in_an_optimizers_closure_goes_back(machine, is_dear) -> None:
    training, run = killed(machine, "closure", is_dear=is_dear)
    assert (run["identity"], run["repeats"]) == ("yes", "identical")
    check_final_state(machine, training, "closure")


@pytest.mark.rotating
@pytest.mark.parametrize("kind", ["copy", "update", "data"])
def test_with_room_in_its_budget_a_job_has_a_slot_of_every_step_and_survives_kills(machine, kind) -> None:
    training, run = killed(machine, kind, budget="100%")
    assert run["identity"] == "yes"
    wait_for_slots(machine)
    check_final_state(machine, training, kind)


@pytest.mark.rotating
def test_a_death_in_the_update_of_a_loop_with_collectives_between_its_steps_needs_no_restart(machine) -> None:
    training, run = killed(machine, "between", is_dear=True)
    assert (run["identity"], run["repeats"]) == ("yes", "identical")
    assert protection(machine)["restarts"]["attempt"] == 0
    check_final_state(machine, training, "between")


@pytest.mark.rotating
def test_a_swap_says_beforehand_that_a_tensor_was_replaced_and_a_snapshot_moves_it(machine) -> None:
    training = Training(machine.folder, JOBS / "hiding.py", 2)
    (machine.folder / "out" / "at").write_text("12")
    nodes = [machine.node(at, "--nnodes=2", "--spares=1", command=(*COMMAND, "reshape")) for at in range(3)]
    training.advances(20)
    node = machine.data("jobs", "train")["ranks"][1]["node"]
    wait_for_budget(machine)
    plan = wait_for(
        "a plan", lambda: (found := machine.data("swap", "plan", node)) and found.get("id") and found
    )
    assert "reshaped model/table during training" in plan["unverified"][0]
    done = machine.gridctl("swap", "apply", plan["id"], *AGREED)
    assert "has replaced model/table during training" in " ".join((done.stdout + done.stderr).split())
    wait_for_steps_after_a_snapshot(machine, training)
    os.kill(training.pid(1), signal.SIGKILL)
    wait_for(
        "the proof", lambda: [run for run in machine.data("run", "list") if run["repeats"] == "identical"]
    )
    training.stop_soon()
    assert nodes[0].status() == 0


@pytest.mark.rotating
def test_a_repeated_step_that_differs_takes_the_job_down_the_ladder(machine) -> None:
    # Retention must not remove them all in the seconds until the repeated step is compared.
    training, run = killed(machine, "counter", checkpoints="25")

    def differing() -> list[dict]:
        return [run for run in machine.data("run", "list") if run["repeats"] == "differs"]

    wait_for(
        "the last rung", lambda: any(step["name"] == "start" for r in differing() for step in r["steps"])
    )
    first = machine.data("run", "show", run["id"])
    assert (first["identity"], "in the repeated step" in first["repeats_text"]) == ("no", True)
    (waiting,) = wait_for("a person is told", lambda: machine.data("digest")["waiting"])
    wait_for("the end", lambda: "last rung" in machine.do("incident", "show", waiting["incident"]))
    assert protection(machine)["restarts"]["attempt"] == 1
    training.advances(200)
    kept = [one for one in machine.data("checkpoint", "list") if one["kept"]]
    assert "last before a suspect step" in [one["kept"] for one in kept]
    assert min(one["step"] for one in kept) <= first["repeats_step"]


@pytest.mark.rotating
def test_state_that_no_snapshot_holds_is_never_called_identical(machine) -> None:
    _, run = killed(machine, "secret")
    assert (run["identity"], run["repeats"]) == ("no", "differs")
    assert "in the repeated step" in run["differs"][0]
    (waiting,) = wait_for("a person is told", lambda: machine.data("digest")["waiting"])
    assert waiting["severity"] == "critical"
    assert "in the repeated step" in " ".join(machine.do("incident", "show", waiting["incident"]).split())


@pytest.mark.rotating
def test_the_log_names_a_variable_that_the_replacement_has_built_differently(machine) -> None:
    _, run = killed(machine, "random")
    machine.launchers[0].says("rank 1: later losses may differ, since `unseeded` does not move with the rank")
    assert run["identity"] == "unverified"


@pytest.mark.rotating
def test_a_checkpoint_that_is_far_newer_than_the_snapshots_is_preferred(machine) -> None:
    training = Training(machine.folder, SESSION, 2)
    (machine.folder / ".gridctl").mkdir()
    policy = '[[protect]]\nsnapshots = 10000\ncheckpoints = 10\noverhead = "0.01%"\n'
    (machine.folder / ".gridctl" / "policy.toml").write_text(policy)
    began_s = time.monotonic()
    launcher = machine.launch("--nproc-per-node=2")
    training.advances()
    startup_s = time.monotonic() - began_s
    wait_for("the order", lambda: protection(machine)["replication"]["cadence"].get("memory_steps"))
    for _ in range(round(startup_s + 25)):  # each for a second or more, since the only snapshot
        training.advances(10)
    os.kill(training.pid(1), signal.SIGKILL)
    launcher.says("all ranks were restarted")
    training.stop_soon()
    assert launcher.status() == 0
    (incident,) = machine.data("sql", "select incident from recoveries")
    assert "snapshot-too-old" in machine.do("incident", "report", incident["incident"])
