"""A hot standby tracks a rank exactly: a swap moves no state in its pause, and a dead rank is taken over."""

import signal

import pytest

from gridagent.common.journal import read
from gridctl.cli.exits import Exit
from gridctl.cli.output import Format
from gridctl.model.plans import Gate
from gridctl.model.runs import ENDS, Run
from support.fleets.agents import DEADLINE_S, connections
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.standbys import MANY_FAULTS, MOMENTS, YES, chosen, named
from support.fleets.swap_fleet import wait_for

MORE = ("ddp", "ema", "buckets", "unused", "static", "attributes", "held", "two_ddp", "fsdp")
TAKEN_OVER = (Job("ddp", world=4), Job("fsdp"), Job("hsdp", world=4))


@pytest.mark.rotating
@pytest.mark.parametrize(
    "job", [Job("wide"), *map(Job, MORE), Job("ddp", ("torchdata",)), Job("scaler", ("float16",))], ids=named
)
def test_a_swap_to_a_hot_standby_moves_no_state_in_the_pause(crashing: CrashFleet, job: Job) -> None:
    with drill(crashing, job, attempts=False) as it:
        plan = it.do(node="n2", shadow=True)
        assert 0 < plan.cost.shadow_bytes_per_step < plan.cost.state_bytes < plan.cost.shadow_memory_bytes
        assert it.cut(plan)["digests"]["1"]
        assert not it.cut(plan).get("state_bytes")
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("job", "moments"),
    [
        (Job("mixed", world=4), ("tail",)),
        *((job, half) for job in TAKEN_OVER for half in (MOMENTS[:4], MOMENTS[4:])),
    ],
    ids=lambda case: "-".join(case) if isinstance(case, tuple) else named(case),
)
def test_a_standby_takes_over_by_itself(crashing: CrashFleet, job: Job, moments: tuple[str, ...]) -> None:
    """Rank 0 dies at each moment, and so goes back and forth between two nodes."""
    with drill(crashing, job, *(f"{moment}:0" for moment in moments), spares=0, policy=MANY_FAULTS) as it:
        for turn, moment in enumerate(moments):
            it.park((5, 1)[turn % 2])
            it.do(runbook="standby-add", rank=0)
            it.strike_only(f"{moment}:0")
            plan = it.wait_recovered(epoch=turn + 1)
            # The others may have ended the step in which the rank dies, but the rank has not.
            assert chosen(plan) == ["standby"], moment
            assert plan.cost.steps_lost <= (moment in MOMENTS[4:]), moment
        assert it.finish() == 0


@pytest.mark.rotating
def test_the_nodes_of_a_takeover_are_connected_in_advance(crashing: CrashFleet) -> None:
    agents = crashing.agents
    with drill(crashing, Job("ddp"), "late:1") as it:
        it.do(runbook="standby-add", rank=1)
        spare = it.run.left[0].agent.name
        pairs = [("n1", "n3"), (spare, "n3"), ("n3", spare)]
        wait_for("they connect", lambda: all(connections(agents[one], agents[other]) for one, other in pairs))
        it.strike(1)
        plan = it.wait_recovered()
        assert [call.node for step in plan.steps if step.name == "open" for call in step.calls] == ["n3"]
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_standby_survives_another_swap_and_replaces_a_lost_node(crashing: CrashFleet) -> None:
    with drill(crashing, Job("fsdp"), spares=2) as it:
        it.do(runbook="standby-add", rank=1)
        it.do(node="n3")
        it.hold()
        crashing.agents["n2"].end(signal.SIGKILL)
        it.kill(1)
        it.release()
        assert it.wait_recovered(epoch=2).assume_dead
        assert it.finish() == 0


@pytest.mark.matrix
def test_from_the_command_line_and_a_standby_that_dies_costs_nothing(crashing: CrashFleet) -> None:
    with drill(crashing, Job("ddp"), spares=2) as it:
        home, job = it.home.state, it.run.name
        assert "each step sends it" in gridctl(home, "standby", "add", job, "1", "--dry-run").stdout
        gridctl(home, "standby", "add", job, "1", expect=Exit.REFUSED)
        assert "has no rank 7" in gridctl(home, "standby", "add", job, "7", *YES, expect=Exit.REFUSED).stderr
        for rank in "12":
            gridctl(home, "standby", "add", job, rank, *YES)
        assert "has a standby" in gridctl(home, "standby", "add", job, "1", *YES, expect=Exit.REFUSED).stderr
        for form in Format:
            assert "hot" in gridctl(home, "standby", "list", "-o", form.value).stdout
        listed = {item["session"]: item["following"] for item in data(home, "standby", "list")}
        assert {(item["rank"], item["state"]) for item in listed.values()} == {(1, "hot"), (2, "hot")}
        first, second = sorted(it.run.left, key=lambda spare: listed[spare.session]["rank"])
        first.process.kill()
        gridctl(home, "standby", "drop", job, "2", *YES)
        assert second.process.wait(DEADLINE_S) == 0
        wait_for("none is listed", lambda: not data(home, "standby", "list"))
        assert it.finish() == 0


@pytest.mark.matrix
def test_a_freeze_blocks_a_takeover_and_a_frozen_standby_is_dropped(crashing: CrashFleet) -> None:
    with drill(crashing, Job("ddp"), "late:1", policy="auto = true\n") as it:
        it.do(runbook="standby-add", rank=1)
        gridctl(it.home.state, "freeze", it.run.name, *YES)
        it.strike(1)
        wait_for("it is refused", lambda: any(r.data.get("code") == "frozen" for r in read(it.home.journal)))
        it.wait_stalled()
        gridctl(it.home.state, "thaw", it.run.name, *YES)
        assert chosen(it.wait_recovered()) == ["standby"]

        standby = it.park(4)
        it.do(runbook="standby-add", rank=2)
        standby.process.send_signal(signal.SIGSTOP)
        wait_for(
            "it is dropped", lambda: "dropped by its rank" in data(it.home.state, "standby", "list")[0]["why"]
        )
        it.park(4)
        it.hold()
        it.kill(2)
        it.release()
        assert chosen(it.wait_recovered(epoch=2)) == ["slot"]
        assert it.finish() == 0
        assert "rank 2 lost its hot standby" in it.run.logs()


@pytest.mark.rotating
def test_an_unresponsive_agent_of_a_survivor_only_delays_the_takeover(crashing: CrashFleet) -> None:
    def refused() -> bool:
        return any(record.data.get("code") == "node-unreachable" for record in read(it.home.journal))

    with drill(crashing, Job("ddp"), "late:1") as it:
        it.do(runbook="standby-add", rank=1)
        it.run.write("strikes", str(it.hold()))
        coordinator = crashing.agents["n3"].process
        assert coordinator is not None
        coordinator.send_signal(signal.SIGSTOP)
        try:
            it.release()
            it.bury(1)
            wait_for("no plan can be made", refused)
        finally:
            coordinator.send_signal(signal.SIGCONT)
        it.wait_recovered()
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize(
    "job", [Job("seldom", script="reducers.py"), Job("compiled", script="reducers.py")], ids=named
)
def test_a_standby_also_tracks_state_outside_any_state_dict(crashing: CrashFleet, job: Job) -> None:
    with drill(crashing, job, "late:1") as it:
        it.run.wait_step(8)
        it.do(runbook="standby-add", rank=1)
        step = it.hold()
        it.run.write("strikes", str(step + (6 - step) % 50))  # one that uses the seldom used layer
        it.run.pace(0.02)
        it.release()
        it.bury(1)
        it.wait_recovered()
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_death_while_another_standby_is_added_is_not_held_up_by_it(crashing: CrashFleet) -> None:
    def copies() -> bool:
        return any(
            (r.data.get("run"), r.data.get("step")) == (adding.id, "shadow") for r in read(it.home.journal)
        )

    with drill(crashing, Job("wide"), spares=2) as it:
        it.do(runbook="standby-add", rank=1)
        plan = it.plan(runbook="standby-add", rank=2)
        it.run.pace(1.0)
        adding = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="drill", yes=True))
        wait_for("it copies", copies)
        it.kill(1)
        it.run.pace(0.02)
        it.wait_recovered()
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize("job", [Job("ddp", world=4), Job("fsdp", world=4)], ids=named)
def test_a_second_death_before_the_cutover_keeps_the_first_standby_usable(
    crashing: CrashFleet, job: Job
) -> None:
    def ends() -> list[str]:
        return [
            item.state for item in it.client.view("runs", Run) if item.who == "policy" and item.state in ENDS
        ]

    with drill(crashing, job, spares=2) as it:
        first = it.do(runbook="standby-add", rank=1).moves[0].target.session
        it.do(runbook="standby-add", rank=3)
        standbys = sorted(it.run.left, key=lambda item: item.session != first)
        gridctl(it.home.state, "freeze", it.run.name, *YES)
        it.hold()
        it.kill(1)
        it.release()
        it.wait_stalled()
        it.run.ranks[3].process.send_signal(signal.SIGSTOP)
        gridctl(it.home.state, "thaw", it.run.name, *YES)
        wait_for("the standby joins", lambda: ".join" in standbys[0].agent.client().status().running_op)
        it.kill(3)
        wait_for("the second take-over", lambda: "done" in ends())
        assert len(ends()) == 2
        it.run.ranks |= dict(zip((1, 3), standbys, strict=True))
        it.run.left.clear()
        assert it.finish() == 0
