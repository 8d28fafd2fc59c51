"""Slow and hung ranks of real torch jobs are found, and healthy jobs accuse nobody."""

import re
import sys
from pathlib import Path

import pytest

from gridagent.node.exits import process
from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import COMMAND, Training, Workstation
from support.marks import in_rotation

SLEEPS = "time.sleep({} * STEP_S / calls)"


def order(machine: Workstation, name: str, code: str) -> None:
    (machine.folder / "order").write_text(code)
    (machine.folder / "order").rename(machine.folder / "out" / name)


def incident(machine: Workstation, kind: str) -> str:
    """Wait for an incident of this kind, and return its page."""

    def found() -> list[dict]:
        return [row for row in machine.data("incidents", "--all") or [] if row["kind"] == kind]

    return machine.do("incident", "show", wait_for(kind, found)[0]["id"])


@pytest.mark.parametrize(
    ("words", "phase", "said"),
    [
        ("ddp", "data", "% of the time for data; the job runs at"),
        *in_rotation(
            ("ddp session", "data", "s of each step for data"),
            ("fsdp session", "compute", "computes"),
            ("pipeline", "compute", "computes alone"),
        ),
    ],
)
def test_a_slow_rank_is_named_with_its_phase_and_cleared_again(machine, words, phase, said) -> None:
    training = Training(machine.folder, JOBS / "troubled.py", 3)
    machine.launch("--nproc-per-node=3", command=(*COMMAND, *words.split()))
    training.advances(70)
    assert machine.data("incidents", "--all") == []
    order(machine, f"{phase}-2", SLEEPS.format(1.5))
    page = " ".join(incident(machine, "straggler").split())
    assert "train: rank 2 on" in page
    assert said in page
    waiting = [rank["split"]["waiting_share"] for rank in machine.data("jobs", "train")["ranks"]]
    assert waiting[2] == min(waiting)
    assert "DATA/COMPUTE/WAIT" in machine.do("jobs", "train")
    order(machine, f"{phase}-2", "")
    wait_for("it is closed", lambda: machine.data("incidents") == [])
    digest = machine.data("digest")
    assert "slowdown" in digest["summary"]
    assert "rank 2 on" in digest["slowdowns"][0]["what"]
    assert digest["slowdowns"][0]["lost_s"] > 0


@pytest.mark.rotating
@pytest.mark.parametrize("is_the_node", [True, False])
def test_a_slow_node_is_swapped_and_cleared_if_that_did_not_help(machine, is_the_node) -> None:
    training = Training(machine.folder, JOBS / "troubled.py", 2)
    for node in range(3):
        machine.node(node, "--nnodes=2", "--spares=1", command=(*COMMAND, "ddp", "session"))
    training.advances(40)
    first = machine.data("jobs", "train")["ranks"][1]["node"]
    agent = process.variables(training.pid(1))["GRIDAGENT_SOCKET"]
    is_here = f"os.environ['GRIDAGENT_SOCKET'] == {agent!r}" if is_the_node else "True"
    order(machine, "compute-1", f"if {is_here}: {SLEEPS.format(1)}")
    name = re.search(r"i-\w+", incident(machine, "straggler"))[0]
    wait_for("it has moved", lambda: machine.data("jobs", "train")["ranks"][1]["node"] != first)
    result = "has come back" if is_the_node else "no further spare is spent"
    wait_for(result, lambda: result in " ".join(machine.do("incident", "show", name).split()))

    def cordoned() -> list[str]:
        return [node["name"] for node in machine.data("nodes") if node["status"]["cordoned"]]

    wait_for("the node's fate", lambda: cordoned() == [first] * is_the_node)
    pid = training.pid(1)
    training.advances(60)
    assert training.pid(1) == pid


@pytest.mark.rotating
def test_a_job_that_slows_down_as_a_whole_blames_no_rank(machine) -> None:
    training = Training(machine.folder, JOBS / "troubled.py", 2)
    machine.launch("--nproc-per-node=2", command=(*COMMAND, "ddp", "session"))
    training.advances(100)
    for rank in range(2):
        order(machine, f"data-{rank}", SLEEPS.format(1))
    assert "no rank stands out" in " ".join(incident(machine, "job_slow").split())
    assert len(machine.data("incidents", "--all")) == 1


@pytest.mark.rotating
@pytest.mark.parametrize("words", ["ddp uneven", "fsdp uneven session", "pipeline uneven"])
def test_uneven_batches_stages_evaluations_and_saves_accuse_nobody(machine, words) -> None:
    training = Training(machine.folder, JOBS / "troubled.py", 3)
    machine.launch("--nproc-per-node=3", command=(*COMMAND, *words.split()))
    for _ in range(3):
        training.advances(100)
    assert machine.data("incidents", "--all") == []


@pytest.mark.parametrize("words", ["ddp wandb workers", *in_rotation("fsdp session")])
def test_a_hang_is_located_beside_a_tracker_before_it_is_restarted(machine, words) -> None:
    training = Training(machine.folder, JOBS / "troubled.py", 2)
    companions = str(Path(sys.prefix) / "companions")
    flags = ("--nproc-per-node=2", "--hang-timeout=40s")
    machine.launch(*flags, command=(*COMMAND, *words.split()), PYTHONPATH=companions)
    training.advances(70)
    before = training.pid(0)
    order(machine, "data-1", "\n(out / 'data-1').unlink(); time.sleep(1e6)")
    page = " ".join(incident(machine, "job_hung").split())
    who = "a worker of rank 1" if "workers" in words else "rank 1"
    assert f"train is stalled: {who} on " in page
    assert page.index("is at trouble.py:2 in <module>, from train.py:") < page.index("rank 0 on")
    assert "none collected" not in page
    wait_for("it is restarted", lambda: training.pid(0) != before)
    (row,) = machine.data("incidents", "--all")
    assert "trouble.py:2" in machine.do("incident", "report", row["id"])
