"""A rank dies without warning, or connections break: the job stalls, and a plan brings in a new process."""

import signal

import pytest

from gridctl.model.runs import Incident
from gridctl.model.runs import Run as OperatorRun
from support.fleets.agents import DEADLINE_S
from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import REPEATED_STEPS_MAX, Job, assert_same
from support.fleets.recoveries import apply, ended_run, wait_stalled, watched
from support.fleets.standbys import chosen
from support.fleets.swap_fleet import wait_for

CASES = [
    (Job("attributes", steps=24), "kill:backward:9:1"),  # a custom optimizer, numpy scalars
]
MORE_CASES = [
    (Job("ddp", world=4, steps=24), "kill:tail:9:0"),  # rank 0, the host of the first store
    (Job("ddp", steps=24), "kill:late:9:1"),
    (Job("mixed", steps=24), "kill:backward:9:1"),
    (Job("ddp", steps=24), "kill:ended:9:2"),
    (Job("ddp", world=4, steps=24), "kill:start:9:1"),
    (Job("ddp", world=4, steps=24), "kill:tail:9:3"),
    (Job("ema", ("plain",), steps=24), "kill:forward:9:0"),
    (Job("ddp", ("torchdata",), steps=24), "kill:slot:9:2"),
]
CASES += [pytest.param(*case, marks=pytest.mark.rotating) for case in MORE_CASES]


@pytest.mark.quick
@pytest.mark.parametrize(("job", "fault"), CASES, ids=lambda case: getattr(case, "kind", case))
def test_a_rank_that_dies_costs_its_step_and_one_more(crashing: CrashFleet, job: Job, fault: str) -> None:
    rank = int(fault.rpartition(":")[2])
    with watched(crashing, job, fault) as (client, run):
        assert run.ranks.pop(rank).process.wait(DEADLINE_S) == -signal.SIGKILL
        assert wait_stalled(client, run) == sorted(run.ranks)
        plan = apply(client, run, f"n{rank + 1}")
        assert [move.dead for move in plan.moves] == [True]
        run.ranks[rank], run.left = run.left[0], []
        assert (chosen(plan), plan.cost.steps_lost <= REPEATED_STEPS_MAX) == (["slot"], True)
        assert_same(run, run.finish(), crashing.control(job), recoveries=1)
        incident = client.get("incident", plan.incident, Incident)
        assert any("stalled at step" in line for found in incident.findings for line in found["why"])


def test_with_auto_a_dead_rank_is_recovered_without_an_operator(crashing: CrashFleet) -> None:
    job = Job("ddp", steps=24)
    with watched(crashing, job, "kill:backward:9:1", "auto = true\n") as (client, run):
        assert run.ranks.pop(1).process.wait(DEADLINE_S) == -signal.SIGKILL
        run.ranks[1], run.left = run.left[0], []
        assert_same(run, run.finish(), crashing.control(job), recoveries=1)
        (begun,) = client.view("runs", OperatorRun)
        found = wait_for("the run ends", lambda: ended_run(client, begun.id))
        assert (found.state, found.who) == ("done", "policy"), found


@pytest.mark.matrix
def test_connections_that_break_cost_one_step_at_most(crashing: CrashFleet) -> None:
    """No process died, and one rank moves."""
    job = Job("ddp", steps=24)
    with watched(crashing, job, "drop:backward:9:2") as (client, run):
        assert wait_stalled(client, run) == [0, 1, 2]
        plan = apply(client, run, "n2")
        assert [move.dead for move in plan.moves] == [False]
        run.ranks[1], run.left = run.left[0], [run.ranks[1]]
        assert_same(run, run.finish(), crashing.control(job), recoveries=1)
