"""Under real launchers a job outlives swaps and deaths, and each launcher ends with the job's status."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing

import pytest

from gridctl.errors import Refused
from gridctl.model.plans import Request
from support.fleets.agents import DEADLINE_S
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.launched import (
    LaunchedFleet,
    Line,
    accelerate,
    c10d,
    ends_well,
    kill_rank,
    power_off,
    standalone,
    static,
)
from support.fleets.swap_fleet import wait_for

RESTARTS = "--max-restarts=1"
EXIT_BARRIER_S = 300


@pytest.fixture(scope="module")
def fleet() -> Iterator[LaunchedFleet]:
    with closing(LaunchedFleet(nodes=5)) as made:
        yield made


def launch(
    fleet: LaunchedFleet, line: Line, ranks: tuple[int, ...], form: str = "module", hold_s: int = 600, **how
) -> AbstractContextManager[Drill]:
    fleet.line, fleet.ranks_by_node, fleet.form = line, ranks, form
    return drill(fleet, Job("ddp", world=sum(ranks), env=(("GRIDAGENT_HOLD_S", str(hold_s)),)), **how)


def recover(it: Drill, rank: int, **request_fields: object) -> None:
    kill_rank(it, rank)
    it.wait_stalled()
    plan = it.do(runbook="recover-rank", **request_fields)
    assert plan.bit_identical != ("shrink" in request_fields), str(plan.blockers)


@pytest.mark.rotating
def test_c10d_with_restarts_keeps_siblings_and_its_rendezvous_host(fleet: LaunchedFleet) -> None:
    with launch(fleet, c10d(RESTARTS), (1, 2), "no-python", spares=3) as it:
        with pytest.raises(Refused, match=r"serves the c10d .*`torchrun --nnodes 2 .*--node-rank") as refused:
            it.plan(node="n1")
        assert refused.value.code == "launcher"
        recover(it, 2)
        assert it.do(node="n2").bit_identical
        # Now no rank is left that a launcher has started, and n1 has none at all.
        kill_rank(it, 0)
        it.wait_stalled()
        assert "Keep n1 up" in " ".join(it.do(node="n1").notes)
        with pytest.raises(Refused) as refused:
            it.client.plan(Request(runbook="reset", node="n1", who="ann", waiver="a test"))
        assert any("serves the c10d" in item.text for item in refused.value.blockers)
        ends_well(it)


GRID = {
    "static": (static(), (1, 1, 1), "no-python"),
    "static-restarts-two-a-node": (static(RESTARTS), (2, 2), "module"),
    "static-inverted": (static(), (1, 2), "inverted"),
    "c10d": (c10d(), (1, 1, 1), "module"),
    "c10d-restarts-two-a-node": (c10d(RESTARTS), (2, 2), "inverted"),
    "accelerate": (accelerate, (2, 2), "module"),
    "accelerate-inverted": (accelerate, (1, 1, 1), "inverted"),
}


@pytest.mark.rotating
@pytest.mark.parametrize("name", GRID)
def test_a_kill_a_swap_and_a_standby(fleet: LaunchedFleet, name: str) -> None:
    line, ranks, form = GRID[name]
    with launch(fleet, line, ranks, form, spares=1 + ranks[1]) as it:
        recover(it, 0)
        plan = it.do(node="n2")
        assert plan.bit_identical, str(plan.blockers)
        it.park(4)
        it.do(runbook="standby-add", rank=1)
        kill_rank(it, 1)
        it.wait_recovered(epoch=3)
        ends_well(it)


def test_standalone_survives_a_kill(fleet: LaunchedFleet) -> None:
    with launch(fleet, standalone, (2,)) as it:
        recover(it, 1)
        ends_well(it)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("line", "node"),
    [(static(), 1), (static(), 2), (c10d(RESTARTS), 2)],
    ids=["store-host", "static", "c10d"],
)
def test_the_node_that_was_left_is_powered_off(fleet: LaunchedFleet, line: Line, node: int) -> None:
    """The other launchers exit without waiting for the exit barrier's timeout."""
    with launch(fleet, line, (1, 1, 1)) as it:
        it.do(node=f"n{node}")
        power_off(it, node)
        ends_well(it)


@pytest.mark.rotating
def test_a_node_dies_with_its_launcher(fleet: LaunchedFleet) -> None:
    with launch(fleet, c10d(RESTARTS), (1, 1, 1)) as it:
        it.hold()
        power_off(it, 3)
        it.release()
        it.wait_stalled()
        it.do(node="n3")
        ends_well(it)


@pytest.mark.rotating
def test_a_job_that_has_shrunk_ends_with_0(fleet: LaunchedFleet) -> None:
    with launch(fleet, static(), (1, 2), spares=0) as it:
        launchers = {item.process for item in it.run.ranks.values()}
        recover(it, 1, shrink=True)
        it.run.write("stop", str(it.hold(20)))
        it.run.let_run()
        assert [item.wait(DEADLINE_S) for item in launchers] == [0, 0]


@pytest.mark.rotating
def test_a_job_that_has_grown_again_ends_with_0(fleet: LaunchedFleet) -> None:
    with launch(fleet, static(), (1, 2)) as it:
        launchers = {item.process for item in it.run.ranks.values()}
        recover(it, 1, shrink=True)
        it.do(runbook="grow")
        it.run.write("stop", str(it.hold(20)))
        it.run.let_run()
        assert [item.wait(DEADLINE_S) for item in (*launchers, it.run.ranks[1].process)] == [0, 0, 0]


@pytest.mark.rotating
def test_the_job_outlives_the_exit_barrier(fleet: LaunchedFleet) -> None:
    """The store's host has no rank left either, and GRIDAGENT_HOLD_S has long passed."""
    with launch(fleet, c10d(RESTARTS), (1, 1, 1), hold_s=60, spares=2) as it:
        it.do(node="n2")
        recover(it, 0)
        it.run.pace(1.0)
        for _ in range((EXIT_BARRIER_S + 30) // 10):
            it.run.wait_step(it.run.steps(1) + 10)  # a second each
        ends_well(it)


@pytest.mark.rotating
@pytest.mark.parametrize(("attempts", "hold_s"), [(False, 600), (True, 3)], ids=["at-once", "after-the-hold"])
def test_a_death_that_nobody_recovers_fails_each_launcher(
    fleet: LaunchedFleet, attempts: bool, hold_s: int
) -> None:
    with launch(fleet, static(), (1, 2), hold_s=hold_s, spares=0, attempts=attempts) as it:
        launchers = {item.process for item in it.run.ranks.values()}
        kill_rank(it, 0)
        assert [item.wait(DEADLINE_S) for item in launchers] == [1, 1]
        assert "SIGKILL" in (it.run.folder / "launcher-0.log").read_text()


@pytest.mark.rotating
def test_torchrun_restarts_a_job_that_nobody_recovers(fleet: LaunchedFleet) -> None:
    fleet.line, fleet.ranks_by_node, fleet.form = c10d(RESTARTS), (1, 1), "module"
    # With a shared store, torch 2.13's restarted workers read the addresses of the dead ones.
    env = (("GRIDAGENT_HOLD_S", "3"), ("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1"))
    with drill(fleet, Job("ddp", world=2, env=env), spares=0) as it:
        launchers = {item.process for item in it.run.ranks.values()}
        kill_rank(it, 1)
        lines = it.run.folder / "rank-1.txt"
        wait_for("it begins again", lambda: f"\n{lines.read_text()}".count("\n0 ") == 2)
        it.run.write("stop", "5")
        assert [item.wait(DEADLINE_S) for item in launchers] == [0, 0]


@pytest.mark.rotating
def test_ranks_without_gridagent_exec_are_refused_with_the_launch_line(fleet: LaunchedFleet) -> None:
    with launch(fleet, static(), (1, 1), "absent") as it, pytest.raises(Refused) as refused:
        it.plan(node="n2")
    assert refused.value.code == "launcher"
    assert f"--no-python gridagent exec --job {it.run.name} -- python" in str(refused.value)
