"""What a named story waits for, and whom it strikes. A cue outlasts changes of the code; a time does not."""

from collections.abc import Callable

from support.simulation.clock import CLOCK
from support.simulation.faults import Faults
from support.simulation.job import Job
from support.simulation.machine import LOG, Machine

_PATIENCE_S = 900.0


def until(has_come: Callable[[], object], look_s: float = 0.2) -> None:
    """Wait for a cue. A story whose cue never comes fails, since it would test nothing."""
    due_s = CLOCK.now_s + _PATIENCE_S
    while not has_come():
        assert CLOCK.now_s < due_s, "the story's cue has not come"
        CLOCK.sleep(look_s)


def journaled(faults: Faults, text: str) -> None:
    """Return while the controller writes the next record with this text, before it can act on it."""
    due_s = CLOCK.now_s + _PATIENCE_S
    faults.wait_for_records(1, 60.0)
    while not ("journal: " in LOG.lines[-1] and text in LOG.lines[-1]):
        assert CLOCK.now_s < due_s, f"the journal has not said {text!r}"
        faults.wait_for_records(1, 60.0)


def at_place(job: Job, place: str) -> None:
    """Return once some rank is at this place of the script."""
    until(lambda: any(rank.place == place for rank in job.world.training.living()))


def stepped(job: Job, count: int) -> None:
    """Return once the job has made so many more steps."""
    steps = job.world.training.stepped
    wanted = len(steps) + count
    until(lambda: len(steps) >= wanted)


def saved(job: Job) -> None:
    """Return once the job has saved again, and a node that has just come has had time to join."""
    CLOCK.sleep(25)
    writes = job.world.training.writes
    count = len(writes)
    until(lambda: len(writes) > count, 1.0)
    CLOCK.sleep(5)


def node_of(job: Job, rank: int) -> Machine:
    """Return where the newest process of this rank was started."""
    return next(one.machine for one in reversed(job.world.training.ranks) if one.rank == rank)


def followers(job: Job) -> list[Machine]:
    leading = [process.machine for process in job.controllers()]
    return [machine for machine in job.members() if machine not in leading]
