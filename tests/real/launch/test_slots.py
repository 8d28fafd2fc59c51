"""With default settings, a kill takes a job back to its slots, and it ends as under torchrun."""

import os
import random
import signal
import time

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import COMMAND, SESSION, TRAINER, Launcher, Training, Workstation
from support.fleets.snapshot_steps import (
    delete_snapshots,
    judged_recoveries,
    wait_for_sent_slots,
    wait_for_slots,
    wait_for_steps_after_a_snapshot,
)
from support.marks import in_full

LIGHTNING = TRAINER.with_name("train_lightning.py")
#: Each slot that is read names an entry that nobody has.
SPOILS_SLOTS = """\
from gridagent.train.slots import slot_format

def read_spoilt(*args, read=slot_format.read):
    head, entries = read(*args)
    head.kept.append("missing")
    return head, entries

slot_format.read = read_spoilt
"""


def has_used_slots(run: dict) -> bool:
    """Unlike a snapshot, a slot needs no key."""
    names = {step["name"] for step in run["steps"]}
    return "fetch" in names and "unlock" not in names


@pytest.mark.parametrize(
    ("script", "arguments", "kills"),
    [
        (SESSION, (), 2),
        *in_full((SESSION, ("--fsdp",), 4), (TRAINER, (), 4), (LIGHTNING, (), 4)),
    ],
    ids=["ddp", "fsdp2", "trainer", "lightning"],
)
def test_kills_at_any_moment_go_back_to_slots_and_change_no_weight(machine, script, arguments, kills) -> None:
    chance = random.Random(0)
    training = Training(machine.folder, script, 2)
    launcher = machine.launch("--nproc-per-node=2", command=(*COMMAND, *arguments))
    training.advances()
    for count in range(1, kills + 1):
        steps = wait_for_slots(machine)
        training.advances(steps + 2)
        time.sleep(chance.random() / 10)  # to reach any phase of a step
        os.kill(training.pid(count % 2), signal.SIGKILL)
        wait_for("the recovery", lambda count=count: len(judged_recoveries(machine)) == count)
    runs = judged_recoveries(machine)
    assert {run["identity"] for run in runs} == {"yes"}
    assert any(map(has_used_slots, runs)), "a snapshot may be as new, but not each time"
    wait_for_slots(machine)
    assert "back to a slot" in " ".join(machine.do("jobs", "train").split())
    training.stop_soon()
    assert launcher.status() == 0
    assert launcher.log.count("each rank keeps a slot") == 1
    assert "later losses may differ" not in launcher.log
    training.check_against_torchrun(machine.folder / "reference", *arguments)


def two_nodes_with_sent_slots(machine: Workstation, training: Training, *arguments: str) -> list[Launcher]:
    """Return the launchers of both nodes, and of a spare one."""
    flags = ("--nnodes=2", "--spares=1", f"--nproc-per-node={training.ranks // 2}")
    launchers = [machine.node(at, *flags, command=(*COMMAND, *arguments)) for at in range(3)]
    training.advances()
    wait_for("a spare", lambda: [one for one in machine.data("spares") or [] if one["state"] == "parked"])
    wait_for_slots(machine)
    training.advances(wait_for_sent_slots(machine) + 2)
    wait_for_sent_slots(machine)  # their interval may have changed meanwhile
    return launchers


@pytest.mark.parametrize(
    ("arguments", "ranks_per_node", "width"),
    [((), 1, 32), *in_full((("--fsdp",), 1, 160), ((), 2, 32))],
    ids=["ddp", "fsdp2", "two ranks on each"],
)
def test_a_lost_node_goes_back_to_slots_and_changes_no_weight(
    machine, tmp_path, arguments, ranks_per_node, width
):
    script = tmp_path / "wider.py"  # only a shard of several megabytes is too large to send with each slot
    script.write_text(SESSION.read_text().replace("ByteModel()", f"ByteModel({width})"))
    training = Training(machine.folder, script, 2 * ranks_per_node)
    first, second, spare = two_nodes_with_sent_slots(machine, training, *arguments)
    survivor = training.pid(0)
    second.lose()
    delete_snapshots(first, after_step=0)
    (run,) = wait_for("the recovery", lambda: judged_recoveries(machine))
    assert has_used_slots(run)
    assert run["identity"] == "yes"
    assert training.pid(0) == survivor
    assert training.pid(ranks_per_node) in spare.processes()
    wait_for_sent_slots(machine)
    training.stop_soon()
    assert [first.status(), spare.status()] == [0, 0]
    training.check_against_torchrun(machine.folder / "reference", *arguments)


@pytest.mark.matrix
def test_a_lost_node_whose_slots_do_not_add_up_goes_back_to_a_snapshot(machine, tmp_path) -> None:
    script = tmp_path / "spoilt.py"
    script.write_text(SESSION.read_text().replace("def wrap(", f"{SPOILS_SLOTS}\ndef wrap("))
    training = Training(machine.folder, script, 2)
    first, second, spare = two_nodes_with_sent_slots(machine, training)
    steps = 2 * wait_for_sent_slots(machine) + 3
    wait_for_steps_after_a_snapshot(machine, training, steps)
    older_step = training.step() - steps
    survivor = training.pid(0)
    second.lose()
    delete_snapshots(first, after_step=older_step)
    machine.has_recovered(1)
    runs = [run for run in machine.data("run", "list") if has_used_slots(run)]
    assert runs, "the slots were tried"
    assert "done" not in {run["state"] for run in runs}
    assert training.pid(0) == survivor
    training.stop_soon()
    assert [first.status(), spare.status()] == [0, 0]
    training.check_against_torchrun(machine.folder / "reference")


@pytest.mark.parametrize(
    ("script", "arguments", "ranks", "kills"),
    [
        (SESSION, (), 2, 2),
        *in_full(
            (SESSION, (), 1, 2), (SESSION, ("--fsdp",), 2, 3), (TRAINER, (), 2, 3), (LIGHTNING, (), 2, 3)
        ),
    ],
    ids=["ddp", "single", "fsdp2", "trainer", "lightning"],
)
def test_at_the_level_checkpoint_all_ranks_restart_from_their_slots(machine, script, arguments, ranks, kills):
    chance = random.Random(0)
    training = Training(machine.folder, script, ranks)
    flags = (f"--nproc-per-node={ranks}", "--protect=checkpoint", f"--max-restarts={kills}")
    launcher = machine.launch(*flags, command=(*COMMAND, *arguments))
    training.advances()
    for count in range(1, kills + 1):
        steps = wait_for_slots(machine)
        training.advances(2 * steps + 2)
        time.sleep(chance.random() / 10)  # to reach any phase of a step
        before = training.pid(0)
        os.kill(training.pid(count % ranks), signal.SIGKILL)
        machine.has_recovered(count)
        wait_for("a step", lambda before=before: training.pid(0) != before)
        rows = training.rows(0)
        reached = max(step for step, _, _, pid in rows if pid == before)
        first = min(step for step, _, _, pid in rows if pid == rows[-1][3])
        assert reached - first <= steps
    wait_for_slots(machine)
    assert "back to a slot" in " ".join(machine.do("jobs", "train").split())
    training.stop_soon()
    assert launcher.status() == 0
    assert "later losses may differ" not in launcher.log
    training.check_against_torchrun(machine.folder / "reference", *arguments)
