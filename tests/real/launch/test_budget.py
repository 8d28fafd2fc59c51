"""Under a budget, a kill takes all ranks back to a slot or a snapshot that they have split."""

import json
import os
import re
import signal

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import (
    AGREED,
    COMMAND,
    SESSION,
    TRAINER,
    Training,
    Workstation,
    swap_live,
)
from support.fleets.snapshot_steps import (
    judged_recoveries,
    wait_for_budget,
    wait_for_slots,
    wait_for_steps_after_a_snapshot,
)


def protections(machine: Workstation) -> list[dict]:
    return [rank["protection"] for rank in machine.data("jobs", "train")["ranks"]]


def check_accounts_agree(machine: Workstation) -> None:
    """The postmortem and SQL say of the last recovery what the digest says."""
    fault = machine.data("digest")["faults"][-1]
    report = json.loads(machine.do("incident", "report", fault["incident"], "-f", "json"))
    cutover = report["cuts"][-1]
    assert cutover["boundary_step"] - cutover["back_to_step"] == fault["steps_lost"]
    assert "ask" not in {choice["action"] for choice in report["choices"]}
    wait_for_proof_in_sql(machine, fault["run"])


def wait_for_proof_in_sql(machine: Workstation, run: str) -> None:
    query = f"SELECT repeats FROM recoveries WHERE run = '{run}'"
    wait_for("SQL has the verdict", lambda: machine.data("sql", query) == [{"repeats": "identical"}])


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("script", "arguments"),
    [
        pytest.param(SESSION, (), id="ddp"),
        pytest.param(SESSION, ("--fsdp",), id="fsdp2"),
        pytest.param(TRAINER, (), id="trainer"),
        pytest.param(TRAINER.with_name("train_lightning.py"), (), id="lightning"),
    ],
)
def test_by_default_each_kill_in_short_steps_is_proved(machine, script, arguments) -> None:
    training = Training(machine.folder, script, 2)
    machine.launch("--nproc-per-node=2", command=(*COMMAND, *arguments))
    training.advances()
    for count, victim in enumerate((1, 0), 1):
        wait_for_budget(machine)
        wait_for_steps_after_a_snapshot(machine, training)
        os.kill(training.pid(victim), signal.SIGKILL)
        wait_for("the recovery", lambda count=count: len(judged_recoveries(machine)) == count)
    assert {(run["identity"], run["repeats"]) for run in judged_recoveries(machine)} == {("yes", "identical")}
    wait_for_budget(machine)
    wait_for_slots(machine)
    page = " ".join(machine.do("jobs", "train").split())
    assert "of the training time (steps" in page
    assert "back to a slot" in page
    check_accounts_agree(machine)
    assert "__composable_api" not in machine.launchers[0].log + json.dumps(judged_recoveries(machine))
    training.stop_soon()
    assert machine.launchers[0].status() == 0
    training.check_against_torchrun(machine.folder / "reference", *arguments)


@pytest.mark.rotating
@pytest.mark.parametrize("arguments", [(), ("--fsdp",)], ids=["ddp", "fsdp2"])
def test_a_job_survives_a_swap_and_then_the_loss_of_a_node(machine, arguments) -> None:
    training = Training(machine.folder, SESSION, 3)
    size = ("--nnodes=3", "--spares=2")
    nodes = [machine.node(rank, *size, command=(*COMMAND, *arguments)) for rank in range(5)]
    training.advances()
    # Later, the job's routine proof could hold the only spare when the node is lost.
    wait_for("the job is proved", lambda: any(run["proof"] for run in machine.data("run", "list")))
    wait_for_budget(machine)
    swap_live(machine, machine.data("jobs", "train")["ranks"][1]["node"])
    wait_for_budget(machine)
    wait_for("a spare is parked", lambda: any(one["state"] == "parked" for one in machine.data("spares")))
    wait_for_steps_after_a_snapshot(machine, training)
    nodes[2].lose()
    wait_for("the recovery", lambda: len(judged_recoveries(machine)) == 2)
    assert "identical" in {run["repeats"] for run in judged_recoveries(machine)}
    training.stop_soon()
    assert nodes[0].status() == 0
    training.check_against_torchrun(machine.folder / "reference", *arguments)


@pytest.mark.rotating
@pytest.mark.parametrize("script", [SESSION, TRAINER], ids=["ddp", "trainer"])
def test_a_job_with_a_slot_of_every_step_is_proved_swapped_and_recovered(machine, script) -> None:
    def settles() -> None:
        wait_for("a slot after every step", lambda: wait_for_slots(machine) == 1)
        training.advances(8)

    training = Training(machine.folder, script, 3)
    (machine.folder / ".gridctl").mkdir()
    (machine.folder / ".gridctl/policy.toml").write_text('[[protect]]\noverhead = "100%"\n')
    nodes = machine.nodes(3, spares=1)
    training.advances()
    settles()
    wait_for("a proof", lambda: "snapshot" in machine.gridctl("prove", "train", *AGREED).stdout)
    settles()
    swap_live(machine, machine.data("jobs", "train")["ranks"][1]["node"])
    settles()
    os.kill(training.pid(0), signal.SIGKILL)
    wait_for("the recovery", lambda: len(judged_recoveries(machine)) == 2)
    settles()
    training.stop_soon()
    assert nodes[0].status() == 0
    training.check_against_torchrun(machine.folder / "reference")


@pytest.mark.rotating
def test_a_restart_is_proved_by_the_steps_since_its_checkpoint(machine) -> None:
    training = Training(machine.folder, SESSION, 2)
    machine.launch("--nproc-per-node=2")
    training.advances()
    wait_for(
        "a checkpoint", lambda: all((one["saving"] or {}).get("step", 0) > 0 for one in protections(machine))
    )
    training.advances(10)
    for pid in (training.pid(0), training.pid(1)):
        os.kill(pid, signal.SIGKILL)
    (run,) = wait_for(
        "the verdict", lambda: [run for run in machine.data("run", "list") if run["repeats"] == "identical"]
    )
    assert re.search(r"proved for \d+ repeated steps", machine.do("run", "show", run["id"]))
    wait_for_proof_in_sql(machine, run["id"])
