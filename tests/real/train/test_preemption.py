"""Real jobs get notice of their end, lose no step, and resume from one launch line. No scheduler runs."""

import os
import signal
import subprocess
import sys

import pytest

from gridctl.cli.exits import Exit
from gridctl.model.fleet import Node, state_of
from gridctl.model.runs import Incident
from support.fleets.agents import DEADLINE_S
from support.fleets.checkpoint_commands import do, is_identical, listed, refused, requeue
from support.fleets.command_line import data
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.fleets.swap_fleet import wait_for
from support.marks import in_rotation

RESUMES = ("--auto-resume",)


def protected(it: Drill) -> None:
    """Wait until every rank has checkpoint settings, and has passed a boundary since."""
    wait_for(
        "checkpoints are on",
        lambda: (
            (job := it.job_view()) and job.state == "training" and all(r.protection.saving for r in job.ranks)
        ),
    )
    it.hold(2)
    it.release()


def ends(it: Drill) -> list[int]:
    return [holder.process.wait(DEADLINE_S) for holder in it.run.ranks.values()]


def start_again(it: Drill, first: int = 1) -> int:
    """Start the job as it was started before. Return the steps that it had done."""
    old = it.run
    (done,) = {it.step(rank) for rank in old.ranks}
    it.run = it.fleet.start(old.job, hold=0, name=old.name, first=first)
    it.run.pace(0.02)
    return done


def open_incidents(it: Drill) -> list[str]:
    """The agents also report the ends of earlier tests' jobs."""
    return [i.title for i in it.client.view("open-incidents", Incident) if i.job in ("", it.run.name)]


@pytest.mark.parametrize(
    "job",
    [
        Job("ddp", ("torchdata", "workers"), world=2, options=RESUMES),
        *in_rotation(Job("fsdp", options=RESUMES)),
        *in_rotation(Job("handled", ("exits",), world=2, options=RESUMES)),
        *in_rotation(Job("handled", ("stays",), world=2, options=RESUMES)),
    ],
    ids=["workers", "fsdp", "handler-exits", "handler-stays"],
)
def test_sigterm_loses_no_step_and_the_same_line_resumes_on_other_nodes(crashing, job) -> None:
    with drill(crashing, job, spares=0) as it:
        assert "starts fresh: it has no checkpoint" in it.run.logs()
        protected(it)
        for holder in it.run.ranks.values():
            os.killpg(holder.process.pid, signal.SIGTERM)  # as Slurm does, to the loader's workers too
        assert ends(it) == [75] * job.world
        assert len(list(it.run.folder.glob("handled-*"))) == job.world * (job.kind == "handled")
        done = start_again(it, first=3)
        is_identical(it, done)
        assert f"resumes: its newest complete checkpoint is {it.run.name}@{done}." in it.run.logs()
        assert open_incidents(it) == []


@pytest.mark.rotating
def test_a_job_that_is_stopped_again_while_it_resumes_is_not_done(crashing) -> None:
    with drill(crashing, Job("handled", ("exits",), world=2, options=RESUMES), spares=0) as it:
        protected(it)
        for start in range(2):
            for holder in it.run.ranks.values():
                holder.process.send_signal(signal.SIGTERM)
            assert ends(it) == [75, 75]
            if not start:
                done = start_again(it)
                it.run.pace(5)  # the warm-up
                wait_for("it resumes", lambda: (job := it.job_view()) and job.state == "resuming")
        assert not list(it.run.folder.glob("handled-*"))
        it.run = it.fleet.start(it.run.job, hold=0, name=it.run.name)
        is_identical(it, done)


@pytest.mark.rotating
def test_without_auto_resume_a_script_with_a_handler_decides_after_the_checkpoint(crashing) -> None:
    with drill(crashing, Job("handled", ("stays",), world=2), spares=0) as it:
        do(it, "start", "--every", "100000", *YES)
        for count in (1, 2):
            protected(it)
            it.hold(30)  # a repeat within a second is the same signal
            it.release()
            for holder in it.run.ranks.values():
                holder.process.send_signal(signal.SIGTERM)
            wait_for(
                "a checkpoint", lambda count=count: sum(c.state == "written" for c in listed(it)) == count
            )
            wait_for("the handlers", lambda: len(list(it.run.folder.glob("handled-*"))) == 2)
        assert it.finish() == 0


@pytest.mark.matrix
def test_checkpoint_now_needs_no_schedule_and_training_goes_on(crashing) -> None:
    with drill(crashing, Job("ddp", world=2), spares=0) as it:
        for _ in range(2):
            run = do(it, "now", *YES)
        saved = run["steps"][-1]["values"][0]
        assert [(c.state, c.tiers) for c in listed(it)] == [("written", ["disk", "memory"])] * 2
        assert listed(it)[-1].id == saved["checkpoint"]
        assert not it.job_view().checkpointing.schedule.every_steps
        it.hold(5)
        assert "no live job" in refused(it, "now", *YES, name="other", code=Exit.NOT_FOUND)
        requeue(it)
        do(it, "restore", *YES)
        is_identical(it, saved["step"])


@pytest.mark.matrix
@pytest.mark.parametrize("notice", ["hook", "signal"])
def test_a_notice_for_one_node_becomes_a_swap(crashing, notice) -> None:
    with drill(crashing, Job("ddp", options=RESUMES), policy="auto = true") as it:
        protected(it)
        home = it.fleet.node(2).home
        if notice == "hook":
            hook = [sys.executable, "-m", "gridagent", "hook", "preempt", "--in=2m", f"--home={home}"]
            subprocess.run(hook, check=True)
        else:
            it.run.ranks[1].process.send_signal(signal.SIGTERM)
        try:
            plan = it.wait_recovered()
        finally:
            (home / "preemption").unlink(missing_ok=True)
        assert ([move.origin for move in plan.moves], plan.standing) == (["n2"], False)
        assert it.finish() == 0
        wait_for("its incident closes", lambda: not open_incidents(it))
        assert set(map(state_of, it.client.view("nodes", Node))) == {"ready"}


@pytest.mark.rotating
def test_ranks_that_cannot_leave_write_a_checkpoint_before_the_deadline(crashing) -> None:
    with drill(crashing, Job("ddp", world=2, options=RESUMES), spares=0, policy="auto = true") as it:
        protected(it)
        wait_for("its first checkpoint", lambda: listed(it))
        notice = it.fleet.node(2).home / "preemption"
        notice.write_text("15s")
        try:
            wait_for("another checkpoint", lambda: sum(c.state == "written" for c in listed(it)) == 2)
        finally:
            notice.unlink()
        (record,) = data(it.home.state, "audit", "show", "--what", "preemption")
        assert "n2: the node has notice" in record["text"]
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_job_whose_checkpoint_is_out_of_reach_does_not_start_fresh(crashing) -> None:
    job = Job("ddp", world=2, options=RESUMES, env=(("GRIDAGENT_HOLD_S", "20"),))
    with drill(crashing, job, spares=0) as it:
        protected(it)
        for holder in it.run.ranks.values():
            holder.process.send_signal(signal.SIGTERM)
        assert ends(it) == [75, 75]
        before = it.run
        for node in (1, 2):
            it.fleet.node(node).end()
        done = start_again(it, first=3)
        assert ends(it) == [1, 1]
        assert "its checkpoint may be out of reach: n1" in it.run.logs()
        assert it.run.steps(0) == 0
        wait_for("somebody is told", lambda: any("died" in title for title in open_incidents(it)))
        for node in (1, 2):
            it.fleet.node(node).start("--allow-damage")
        it.run = before
        assert start_again(it, first=3) == done
        is_identical(it, done)
