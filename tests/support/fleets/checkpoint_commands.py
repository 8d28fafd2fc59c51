"""Take and restore a job's checkpoints through the command line."""

from dataclasses import replace
from typing import Any

from gridctl.cli.exits import Exit
from gridctl.client import routes
from gridctl.model.recovery.checkpoints import Checkpoint, CheckpointRequest
from support.fleets.agents import wait_for
from support.fleets.command_line import data, gridctl
from support.fleets.drill import Drill


def do(it: Drill, verb: str, *words: str, name: str = "") -> Any:
    return data(it.home.state, "checkpoint", verb, name or it.run.name, *words)


def refused(it: Drill, verb: str, *words: str, name: str = "", code: Exit = Exit.REFUSED) -> str:
    noun = "keys" if verb in ("rotate", "retire") else "checkpoint"
    done = gridctl(it.home.state, noun, verb, name or it.run.name, *words, expect=code)
    return done.stdout + done.stderr


def listed(it: Drill) -> list[Checkpoint]:
    return it.client.request(routes.CHECKPOINTS, CheckpointRequest(name=it.run.name)).checkpoints


def taken(it: Drill, *tiers: str, more: int = 12, every: int = 10) -> Checkpoint:
    """Pause the job after its next checkpoint, and return that checkpoint once these tiers have it."""
    step = it.hold(more)
    step = step if step % every else it.hold(1)
    wanted = (it.job_view().epoch, step - step % every)

    def poll() -> Checkpoint | None:
        return next(
            (c for c in listed(it) if (c.epoch, c.step) == wanted and {"disk", *tiers} <= {*c.tiers}), None
        )

    return wait_for(f"step {wanted[1]} is in {tiers}", poll)


def requeue(it: Drill, *options: str, first: int = 1, world: int = 0) -> None:
    """Kill all ranks, and restart the job with --resume."""
    old = it.run
    for process in old.processes():
        process.kill()
    wait_for("all are lost", lambda: {rank.state for rank in it.job_view().ranks} <= {"lost", "unknown"})
    job = replace(old.job, world=world or old.job.world, options=("--resume", *options))
    it.run = it.fleet.start(job, hold=0, name=old.name, first=first)
    it.run.pace(0.02)
    wait_for("they wait", lambda: it.run.alive() and it.job_view().state in ("resuming", "training"))


def wait_resumed(it: Drill, step: int) -> None:
    it.run.limit(step + 1)
    it.run.wait_step(1)


def is_identical(it: Drill, step: int) -> None:
    wait_resumed(it, step)
    trace, control = it.traces()
    assert trace.losses == {rank: lines[step:] for rank, lines in control.losses.items()}
    assert trace.digests == control.digests
