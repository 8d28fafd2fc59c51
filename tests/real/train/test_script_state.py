"""Scripts that carry state in their own variables move in the second epoch of a real job."""

import pytest

from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.swap_fleet import wait_for
from support.marks import in_rotation

#: An epoch has 11 steps.
MID_EPOCH = 15


def job_of(kind: str) -> Job:
    return Job(kind, world=2, script="carried.py")


@pytest.mark.parametrize(
    "kind", [pytest.param("loader", marks=pytest.mark.quick), *in_rotation("armed", "counter")]
)
def test_what_nobody_registered_moves(crashing: CrashFleet, kind: str) -> None:
    with drill(crashing, job_of(kind), attempts=False) as it:
        wait_for("the second epoch", lambda: it.step(1) > MID_EPOCH)
        run = it.apply(it.plan(node="n2"))
        assert (run.state, run.assurance, run.unverified) == ("done", "proved for 2 steps", [])
        assert it.finish() == 0


@pytest.mark.matrix
def test_a_counter_that_decides_a_collective_survives_a_kill(crashing: CrashFleet) -> None:
    with drill(crashing, job_of("counter"), "late:1") as it:
        wait_for("the second epoch", lambda: it.step(1) > MID_EPOCH)
        it.strike(1)
        it.wait_stalled()
        assert it.apply(it.plan(node="n2")).assurance == "expected, not proved by shadow steps"
        assert it.finish() == 0
