"""`gridctl launch` on several nodes, which here are launchers on one machine with addresses of their own."""

import json
import os
import signal
import time

import pytest

from gridagent.wire.heartbeats import Member
from gridctl.common import shared_files
from support.fleets.agents import wait_for
from support.fleets.one_line import (
    AGREED,
    COUNTER,
    PLAIN,
    SESSION,
    TRAINER,
    Training,
    Workstation,
)
from support.marks import in_rotation

#: Rank 0 works on alone after the training.
EXPORTS = """\
import os, time
import torch.distributed as dist

dist.init_process_group("gloo")
while not os.path.exists("trained"):
    time.sleep(0.1)
dist.barrier()
dist.destroy_process_group()
if os.environ["RANK"] == "0":
    with open("starts", "a") as file:
        print(os.environ["TORCHELASTIC_RESTART_COUNT"], file=file)
    while not os.path.exists("exported"):
        time.sleep(0.1)
"""


def members(machine: Workstation) -> list[Member]:
    beats = machine.folder.glob(".gridctl/jobs/train/starts/*/nodes/*")
    return [member for beat in beats if (member := shared_files.read(beat, Member))]


def node_names(machine: Workstation, count: int) -> list[str]:
    """Wait until the controller reaches so many nodes and knows the ranks. Return the names by node rank."""

    def has_sent_rosters() -> bool:
        return sum(member.has_roster for member in members(machine)) >= count

    def ready() -> list[str]:
        names = sorted(node["name"] for node in machine.data("nodes") or [] if node["reachable"])
        return names if len(names) == count else []

    wait_for("the controller has seen all ranks", has_sent_rosters)
    return wait_for(f"{count} nodes are reachable", ready)


def has_parked_spare(machine: Workstation) -> bool:
    return any(spare["state"] == "parked" for spare in machine.data("spares") or [])


def test_another_node_takes_over_from_the_controllers_and_ctrl_c_on_one_ends_all(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    first, second, spare = machine.nodes(2, 1)
    training.advances()
    node_names(machine, 3)
    spare.pid_of("in_folder")
    spare.lose()
    second.says("takes over from")
    late = machine.node(2, "--nnodes=2", "--spares=1")
    late.says("joins the running job train as a spare")
    node_names(machine, 3)
    second.lose()
    training.advances()
    assert training.pid(1) in late.processes()
    machine.has_recovered(1)
    first.process.send_signal(signal.SIGINT)
    assert [first.status(), late.status()] == [130, 130]
    assert "has received SIGINT" in late.log
    assert machine.data("audit", "verify")["ok"]


@pytest.mark.rotating
def test_a_controller_that_was_frozen_writes_nothing_after_its_successor_has_begun(machine) -> None:
    training = Training(machine.folder, COUNTER, 1)
    first, spare = machine.nodes(1, 1)
    training.advances()
    names = node_names(machine, 2)
    spare.pid_of("in_folder")
    spare.signal_all(signal.SIGSTOP)
    first.says("takes over from")
    machine.do("cordon", names[0], *AGREED)
    spare.signal_all(signal.SIGCONT)
    wait_for("the old controller has ended", lambda: not spare.processes("in_folder"))
    machine.do("uncordon", names[0], *AGREED)
    training.stop_soon()
    assert [first.status(), spare.status()] == [0, 0]
    assert len({row[3] for row in training.rows(0)}) == 1
    assert machine.data("audit", "verify")["ok"]


@pytest.mark.rotating
@pytest.mark.parametrize("ranks", [2, 1])
def test_the_only_spare_recovers_the_only_node(machine, ranks) -> None:
    training = Training(machine.folder, COUNTER, ranks)
    first, spare = machine.nodes(1, 1, f"--nproc-per-node={ranks}")
    training.advances()
    node_names(machine, 2)
    first.lose()
    training.advances()
    training.stop_soon()
    assert spare.status() == 0


@pytest.mark.rotating
@pytest.mark.parametrize("nodes", [1, 2])
def test_a_node_that_is_lost_in_the_first_step_leaves_no_job_waiting(machine, nodes) -> None:
    training = Training(machine.folder, COUNTER, nodes)
    first, *others = machine.nodes(nodes, 1)
    training.advances(1)
    first.lose()
    training.stop_soon()
    statuses = {launcher.status() for launcher in others}
    was_unseen = any("before the job's controller had seen it" in launcher.log for launcher in others)
    assert statuses == ({75} if was_unseen else {0})


@pytest.mark.rotating
def test_a_rank_is_recovered_whose_runner_has_ended_just_before_the_controller(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    first, second, spare = machine.nodes(2, 1)
    training.advances()
    names = node_names(machine, 3)
    plan = machine.data("recover", "restart", "train", "--without", names[1], "--now")
    machine.do("swap", "apply", plan["id"], *AGREED)
    wait_for("the controller's node has a rank", lambda: training.pid(1) in spare.processes())
    machine.do("uncordon", names[1], *AGREED)
    os.kill(spare.pid_of("gridagent exec"), signal.SIGTERM)
    wait_for(
        "nobody asks it", lambda: not machine.data("nodes", names[0])[0]["status"]["runners"][0]["peers"]
    )
    spare.lose()
    training.advances()
    assert training.pid(1) in second.processes()
    training.stop_soon()
    assert first.status() == 0
    (fault,) = machine.data("digest")["faults"]
    times = json.loads(machine.do("incident", "report", fault["incident"], "--format=json"))["times"]
    assert 1 < times["detect_s"] < fault["stalled_s"]


@pytest.mark.parametrize(
    "script", [SESSION, *in_rotation(PLAIN, TRAINER)], ids=["session", "plain", "trainer"]
)
def test_a_swap_and_a_lost_node_change_no_loss(machine, tmp_path, script) -> None:
    training = Training(machine.folder, script, 2)
    launchers = machine.nodes(2, 1)
    training.advances(30)
    names = node_names(machine, 3)
    machine.do("swap", names[1], *AGREED)
    training.advances()
    assert training.pid(1) in launchers[2].processes()
    machine.do("uncordon", names[1], *AGREED)
    if is_live := script != PLAIN:
        wait_for("the first node of rank 1 is a spare", lambda: has_parked_spare(machine))
        training.advances()
    survivor = training.pid(0)
    launchers[2].lose()  # with the controller
    training.advances()
    assert training.pid(1) in launchers[1].processes()
    assert (training.pid(0) == survivor) == is_live
    training.stop_soon()
    assert [launcher.status() for launcher in launchers[:2]] == [0, 0]
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
@pytest.mark.parametrize("how", ["lost", "told to end"])
@pytest.mark.parametrize("spares", [1, 0])
def test_a_rank_goes_on_with_its_last_work_although_a_finished_node_has_gone(machine, how, spares) -> None:
    (machine.folder / "train.py").write_text(EXPORTS)
    first, second, *others = machine.nodes(2, spares)
    node_names(machine, 2 + spares)
    (machine.folder / "trained").touch()
    wait_for("rank 1 has finished", lambda: any(member.finished for member in members(machine)))
    if how == "lost":
        second.lose()
    else:
        second.process.terminate()
    until_s = time.monotonic() + 30  # a node is given up after 20 s
    wait_for("the export is long", lambda: time.monotonic() > until_s)
    (machine.folder / "exported").touch()
    assert [launcher.status() for launcher in (first, *others)] == [0] * (1 + spares)
    assert (machine.folder / "starts").read_text() == "0\n"
    assert machine.data("digest")["faults"] == []
