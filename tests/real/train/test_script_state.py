"""Plans for scripts that carry state in their own variables, made in the second epoch of a real job."""

import pytest

from gridctl.errors import Refused
from gridctl.model.plans import Plan
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.swap_fleet import wait_for
from support.marks import in_full

#: An epoch has 11 steps.
MID_EPOCH, EPOCH_END = 15, 21


def job_of(kind: str, *args: str) -> Job:
    return Job(kind, args, world=2, script="carried.py")


def plan_at_its_step(it: Drill) -> Plan:
    wait_for("rank 1 is in that step", (it.run.folder / "at").exists)
    return it.plan(node="n2")


@pytest.mark.quick
@pytest.mark.parametrize("step", [MID_EPOCH, *in_full(EPOCH_END)])
def test_an_unregistered_loader_is_not_bit_identical(crashing: CrashFleet, step: int) -> None:
    with drill(crashing, job_of("loader", f"at={step}"), attempts=False) as it:
        plan = plan_at_its_step(it)
        blocker = plan.blockers[0]
        assert (plan.identity, blocker.code) == ("no", "unregistered-state")
        assert "carried.py:" in blocker.text
        assert "`session.batches(loader)`" in blocker.text
        run = it.apply(plan)
        assert (run.state, run.identity, run.differs) == ("done", "no", [b.text for b in plan.blockers])


@pytest.mark.parametrize("step", [EPOCH_END, *in_full(MID_EPOCH)])
def test_a_counter_that_decides_a_collective_is_refused(crashing: CrashFleet, step: int) -> None:
    with drill(crashing, job_of("counter", f"at={step}"), attempts=False) as it:
        with pytest.raises(Refused, match=r"`step` does not move.*whether a collective runs") as caught:
            plan_at_its_step(it)
        assert caught.value.code == "unregistered-control"
        assert it.finish() == 0


@pytest.mark.parametrize("step", [MID_EPOCH, *in_full(EPOCH_END)])
def test_counters_that_are_only_printed_cost_nothing(crashing: CrashFleet, step: int) -> None:
    with drill(crashing, job_of("logged", f"at={step}"), attempts=False) as it:
        plan = plan_at_its_step(it)
        assert plan.bit_identical
        assert any("only used for output" in note and "`epoch`, `step`" in note for note in plan.notes)
        run = it.apply(plan)
        assert (run.state, run.identity, run.unverified) == ("done", "yes", [])
        assert it.finish() == 0


def test_a_variable_that_changes_just_before_the_cutover_aborts_the_run(crashing: CrashFleet) -> None:
    with drill(crashing, job_of("armed"), attempts=False) as it:
        plan = it.plan(node="n2")
        assert plan.bit_identical
        run = it.apply(plan)
        assert (run.state, run.code) == ("aborted", "cut-aborted")
        assert "`offset` does not move" in run.text
        assert it.finish() == 0


@pytest.mark.parametrize("kind", ["counter", *in_full("logged")])
def test_the_findings_hold_while_the_job_is_stalled(crashing: CrashFleet, kind: str) -> None:
    with drill(crashing, job_of(kind), "late:1") as it:
        wait_for("the second epoch", lambda: it.step(1) > MID_EPOCH)
        it.strike(1)
        it.wait_stalled()
        plan = it.plan(node="n2")
        assert [b.code for b in plan.blockers] == (["unregistered-control"] if kind == "counter" else [])
        if kind == "logged":
            assert it.apply(plan).identity == "yes"
            assert it.finish() == 0
