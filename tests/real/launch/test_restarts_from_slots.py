"""A job all of whose processes end goes on from its slots, and ends as under torchrun."""

import contextlib
import functools
import os
import re
import signal
from collections.abc import Callable

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import COMMAND, SESSION, TRAINER, Training, Workstation
from support.fleets.snapshot_steps import judged_recoveries, wait_for_slots
from support.marks import in_full

FLAGS = ("--nproc-per-node=2", "--max-restarts=3")
_BACKWARD = "            loss.backward()\n"
#: Rank 1 stays in its step, with FSDP2's parameters gathered, and rank 0 waits for it in a collective.
_SLOW_BACKWARD = f"""\
            while rank and os.path.exists("slow"):
                Path("is-slow").touch()
                if os.path.exists("frozen"):  # it keeps the GIL, so none of its threads runs
                    import ctypes, signal
                    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
                    ctypes.PyDLL(None).sleep(3600)
                time.sleep(0.1)
{_BACKWARD}"""


def with_one_checkpoint(machine: Workstation, script) -> Training:
    """Any step after the first checkpoint must then come from the slots."""
    (machine.folder / ".gridctl").mkdir()
    (machine.folder / ".gridctl" / "policy.toml").write_text('[[protect]]\ncheckpoints = "1h"\n')
    training = Training(machine.folder, script, 2)
    (machine.folder / "train.py").write_text(script.read_text().replace(_BACKWARD, _SLOW_BACKWARD))
    return training


def trains_past_its_slots(machine: Workstation, training: Training) -> int:
    """Return the steps between the job's slots, once it has a checkpoint and newer slots."""
    steps = wait_for_slots(machine)
    wait_for("a checkpoint", lambda: any(one["tiers"] for one in machine.data("checkpoint", "list")))
    training.advances(2 * steps + 12)
    return max(steps, wait_for_slots(machine))


def repeated_steps(training: Training, before: int) -> int:
    """Wait for the process that follows rank 0's, and return the steps that it has done again."""
    wait_for("a step", lambda: training.pid(0) != before)
    rows = training.rows(0)
    reached = max(step for step, _, _, pid in rows if pid == before)
    return reached + 1 - min(step for step, _, _, pid in rows if pid == rows[-1][3])


def kill_both(training: Training) -> None:
    pids = [training.pid(0), training.pid(1)]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)


def kill_during_recovery(machine: Workstation, training: Training) -> None:
    runs = len(machine.data("run", "list"))
    os.kill(training.pid(1), signal.SIGKILL)
    wait_for("a recovery", lambda: len(machine.data("run", "list")) > runs)
    os.kill(training.pid(0), signal.SIGKILL)


def restarts_from_slots(machine: Workstation, training: Training, *, hits_recovery: bool = False) -> None:
    steps = trains_past_its_slots(machine, training)
    before = training.pid(0)
    if hits_recovery:
        kill_during_recovery(machine, training)
    else:
        kill_both(training)
    repeated = repeated_steps(training, before)
    assert repeated <= steps + 1

    def restart() -> dict | None:
        return next((one for one in machine.data("digest")["faults"] if one["has_first_step"]), None)

    fault = wait_for("the restart's first step is journaled", restart)
    assert fault["rung"] == "restart"
    assert abs(fault["steps_lost"] - repeated) <= 1, "a step is logged before it ends"

    def report() -> str:
        return " ".join(machine.do("incident", "report", fault["incident"]).split())

    wait_for("the report has that count", lambda: f"and lost {fault['steps_lost']} step" in report())


def is_preempted_between_boundaries(
    machine: Workstation, training: Training, trouble: str, launch: Callable[[], object]
) -> None:
    """End the job while its ranks cannot reach a boundary, and `launch` it again."""
    launchers = list(machine.launchers)
    steps = trains_past_its_slots(machine, training)
    before, peer = training.pid(0), training.pid(1)
    if trouble == "frozen peer":
        (machine.folder / "frozen").touch()
    (machine.folder / "slow").touch()
    wait_for("a step without end", (machine.folder / "is-slow").exists)
    if trouble == "dead peer":  # its spare is as slow, so the job stays stalled
        os.kill(peer, signal.SIGKILL)
        wait_for("rank 0 waits", lambda: any(one["state"] == "standing" for one in ranks(machine)))
    for launcher in launchers:
        launcher.process.send_signal(signal.SIGTERM)
    if trouble == "dying peer":
        wait_for("the notice", lambda: any(one["protection"].get("preemption") for one in ranks(machine)))
        os.kill(peer, signal.SIGKILL)
    for launcher in launchers:
        launcher.says("is saved from slots")
    saved_step = int(re.findall(r"step (\d+) is saved from slots", launchers[0].log)[0])
    wait_for("all shards", lambda: launchers[0].process.poll() or has_checkpoint(machine, saved_step))
    for pid in (before, peer):  # the grace period is over
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    assert all(launcher.status() for launcher in launchers)
    (machine.folder / "slow").unlink()
    launch()
    assert repeated_steps(training, before) <= steps + 1
    machine.launchers[len(launchers)].says(f"rank 0 of train at step {saved_step}\n")


def ranks(machine: Workstation) -> list[dict]:
    return (machine.data("jobs", "train") or {}).get("ranks", [])


def has_checkpoint(machine: Workstation, step: int) -> bool:
    return any(one["step"] == step and one["tiers"] for one in machine.data("checkpoint", "list") or ())


def ends_as_under_torchrun(machine: Workstation, training: Training, *arguments: str) -> None:
    training.stop_soon()
    assert machine.launchers[-1].status() == 0
    assert not any("later losses may differ" in launcher.log for launcher in machine.launchers)
    training.check_against_torchrun(machine.folder / "reference", *arguments)


def test_a_live_job_loses_no_more_than_its_slots_by_a_restart_or_by_a_notice_in_a_long_step(machine) -> None:
    training = with_one_checkpoint(machine, SESSION)
    machine.launch(*FLAGS)
    training.advances()
    restarts_from_slots(machine, training)
    is_preempted_between_boundaries(machine, training, "long step", lambda: machine.launch(*FLAGS))
    ends_as_under_torchrun(machine, training)


@pytest.mark.parametrize(
    ("script", "arguments", "story"),
    in_full((SESSION, ("--fsdp",), "after a recovery"), (SESSION, (), "twice"), (TRAINER, (), "both")),
    ids=["fsdp2-after-a-recovery", "during-a-recovery", "trainer"],
)
def test_a_live_job_that_restarts_goes_on_from_its_slots(machine, script, arguments, story) -> None:
    training = with_one_checkpoint(machine, script)
    machine.launch(*FLAGS, command=(*COMMAND, *arguments))
    training.advances()
    if story == "after a recovery":
        trains_past_its_slots(machine, training)
        os.kill(training.pid(1), signal.SIGKILL)
        wait_for("the recovery", lambda: judged_recoveries(machine))
    restarts_from_slots(machine, training, hits_recovery=story == "twice")
    ends_as_under_torchrun(machine, training, *arguments)


@pytest.mark.parametrize(
    ("level", "arguments", "trouble"),
    in_full(
        ("checkpoint", ("--fsdp",), "dying peer"), ("live", (), "frozen peer"), ("live", (), "dead peer")
    ),
    ids=["fsdp2-dying-peer", "frozen-peer", "dead-peer"],
)
def test_at_a_notice_a_rank_saves_the_slot_of_a_peer_that_cannot(machine, level, arguments, trouble) -> None:
    training = with_one_checkpoint(machine, SESSION)
    launch = functools.partial(machine.launch, *FLAGS, f"--protect={level}", command=(*COMMAND, *arguments))
    launch()
    training.advances()
    is_preempted_between_boundaries(machine, training, trouble, launch)
    ends_as_under_torchrun(machine, training, *arguments)


@pytest.mark.matrix
def test_two_nodes_save_the_stripes_of_one_step(machine) -> None:
    training = with_one_checkpoint(machine, SESSION)
    machine.nodes(2, 0)
    training.advances()
    is_preempted_between_boundaries(machine, training, "long step", lambda: machine.nodes(2, 0))
    ends_as_under_torchrun(machine, training)
