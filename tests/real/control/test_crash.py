"""Runs that do not go as planned, with real agents and a real job: kills, aborts, silence, a dead spare."""

import contextlib
import os
import signal
from collections.abc import Iterator

import pytest

from gridagent.common.journal import Record, Tail, read, verify
from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.runs import Incident, Run
from support.fleets.command_line import gridctl
from support.fleets.journal_records import records, until
from support.fleets.swap_fleet import (
    SwapFleet,
    ended,
    gate,
    parked,
    swap_fleet,
    training,
    wait_for,
)

YES = Gate(who="ann", reason="a test", yes=True)


@pytest.fixture
def fleet(request: pytest.FixtureRequest) -> Iterator[SwapFleet]:
    with swap_fleet(execute=getattr(request, "param", False)) as made:
        made.nodes("n1", "n2", "n3", "n4")
        client = made.controller()
        made.train("n1", "n2", "n3")
        made.park("n4")
        training(client)
        parked(client)
        yield made


def started(fleet: SwapFleet, client: Client) -> tuple[Plan, Run, Iterator[Record]]:
    """Start a run; also return the journal's records from its start on."""
    plan = client.plan(Request(node="n2", who="ann"))
    tail = Tail(fleet.home.journal, client.health()["journal_seq"])
    return plan, client.apply(plan.id, gate(plan)), records(tail)


def moved_once(fleet: SwapFleet, client: Client, run: Run) -> None:
    """Check that rank 1 trains on n4, and that no agent ran an operation twice."""
    job = training(client, step=max(fleet.steps(0)) + 5)
    assert (job.epoch, job.ranks[1].node) == (1, "n4")
    for node in fleet.agents:
        done = [op for op in ops(fleet, node) if op.startswith(run.id)]
        assert len(done) == len(set(done))


def ops(fleet: SwapFleet, node: str) -> list[str]:
    """Return the ids of the operations that a node has accepted."""
    found = [record.data for record in read(fleet.agents[node].home / "ops") if record.kind == "step"]
    return [data["request"]["id"] for data in found if data["event"] == "accepted"]


def untouched(fleet: SwapFleet, client: Client) -> None:
    """Check that the original ranks still train in generation 0 and that n2 is not cordoned."""
    job = training(client, step=max(fleet.steps(0)) + 5)
    assert (job.epoch, [rank.node for rank in job.ranks]) == (0, ["n1", "n2", "n3"])
    assert fleet.agents["n2"].client().status().cordoned is False


def test_a_controller_killed_three_times_in_one_run_does_nothing_twice(fleet: SwapFleet) -> None:
    client = fleet.controller()
    second = client.plan(Request(node="n3", who="bob"))
    _, run, journal = started(fleet, client)
    for step in ("specialise", "cut", "watch"):
        until(journal, step)
        client = fleet.kill_controller()
        found = client.get("run", run.id, Run)
        assert found.state == "interrupted"
        with pytest.raises(Refused, match="wait for it to finish, or end it"):
            client.apply(second.id, gate(second))
        client.resume(run.id, YES)
    found = ended(client, run.id)
    assert found.state == "done", found
    moved_once(fleet, client, run)
    with pytest.raises(Refused, match="a new handover"):
        client.rollback(run.id, YES)
    fleet.finish_job()
    assert verify(fleet.home.journal).ok


@pytest.mark.rotating
def test_an_automatic_run_is_resumed_by_each_new_controller_and_does_nothing_twice(
    fleet: SwapFleet,
) -> None:
    fleet.home.policy_file.write_text("auto = true\n")
    client = fleet.controller()
    plan = client.plan(Request(node="n2", who="gridctl"))
    tail = Tail(fleet.home.journal, client.health()["journal_seq"])
    agreed = Gate(digest=plan.digest, who="policy", reason="memory errors", yes=True)
    run, journal = client.apply(plan.id, agreed), records(tail)
    for step in ("specialise", "cut", "watch"):
        until(journal, step)
        client = fleet.kill_controller()
    found = wait_for("the run ends", lambda: run_ended(client, run.id))
    assert found.state == "done", found
    moved_once(fleet, client, run)
    entries = [r.data for r in read(fleet.home.journal) if r.data.get("what") == "resume"]
    assert [(data["who"], data["run"]) for data in entries] == [("policy", run.id)] * 3
    fleet.finish_job()
    assert verify(fleet.home.journal).ok


@pytest.mark.rotating
def test_an_abort_before_the_cutover_changes_nothing(fleet: SwapFleet) -> None:
    client = fleet.controller()
    plan, run, journal = started(fleet, client)
    until(journal, "specialise")
    client.abort(run.id, YES)
    found = ended(client, run.id)
    assert (found.state, found.text) == ("aborted", "aborted by ann: a test")
    untouched(fleet, client)
    assert parked(client), "a fresh spare was parked in place of the one that was used up"
    with pytest.raises(Refused, match="was applied as run"):
        client.apply(plan.id, gate(plan))
    fleet.finish_job()


@pytest.mark.rotating
def test_a_killed_controller_s_run_can_be_rolled_back(fleet: SwapFleet) -> None:
    client = fleet.controller()
    _, run, journal = started(fleet, client)
    until(journal, "join")
    fleet.home.policy_file.write_text("auto = true\n")
    client = fleet.kill_controller()
    wait_for("the timeline says that the run is waiting", lambda: waits(client, run))
    assert client.get("run", run.id, Run).state == "interrupted", "an operator started it"
    done = gridctl(fleet.root, "run", "rollback", run.id, "--yes", "--reason", "a test", expect=0)
    assert "nothing is left to undo" in done.stderr
    found = ended(client, run.id)
    assert found.state == "rolled-back", found
    untouched(fleet, client)
    fleet.finish_job()


@pytest.mark.rotating
@pytest.mark.parametrize("fleet", [True], indirect=True, ids=["executed"])  # as the agent starts a spare
def test_the_death_of_the_spare_rolls_the_run_back_and_the_next_plan_works(fleet: SwapFleet) -> None:
    client = fleet.controller()
    plan, run, journal = started(fleet, client)
    until(journal, "join")
    spare = fleet.known(fleet.agents["n4"], plan.moves[0].target.session)
    os.kill(spare.pid, signal.SIGKILL)
    found = ended(client, run.id)
    assert found.state == "aborted", found
    untouched(fleet, client)
    parked(client)
    _, run, _ = started(fleet, client)
    found = ended(client, run.id)
    assert found.state == "done", found
    fleet.finish_job()


@pytest.mark.rotating
def test_a_rank_that_never_acknowledges_ends_in_an_abort(fleet: SwapFleet) -> None:
    client = fleet.controller()
    survivor = fleet.agents["n3"].client().status().ranks[0]
    _, run, journal = started(fleet, client)
    until(journal, "join", "done")
    os.kill(survivor.pid, signal.SIGSTOP)
    try:
        found = ended(client, run.id)
    finally:
        os.kill(survivor.pid, signal.SIGCONT)
    assert (found.state, found.code) == ("aborted", "cut-aborted"), found
    untouched(fleet, client)
    fleet.finish_job()


@pytest.mark.rotating
def test_the_cutover_is_consistent_when_the_coordinators_agent_dies(fleet: SwapFleet) -> None:
    client = fleet.controller()
    plan, run, journal = started(fleet, client)
    agent = fleet.agents[plan.chair.node]
    until(journal, "cut")
    agent.end(signal.SIGKILL)
    with contextlib.suppress(FileNotFoundError):
        (agent.home / "url").unlink()
    port = plan.chair.url.rpartition(":")[2]
    config = (agent.home / "agent.toml").read_text()
    (agent.home / "agent.toml").write_text(config.replace(':0"', f':{port}"', 1))
    agent.start()
    found = wait_for("the run ends", lambda: run_ended(client, run.id))
    job = training(client, step=max(fleet.steps(0)) + 5)
    expected = ("done", 1) if job.ranks[1].node == "n4" else ("aborted", 0)
    assert (found.state, job.epoch) == expected, found
    fleet.finish_job()


def waits(client: Client, run: Run) -> bool:
    entries = client.get("incident", run.incident, Incident).timeline
    return any(f"gridctl run resume {run.id}" in moment.what for moment in entries if moment.kind == "note")


def run_ended(client: Client, run: str) -> Run | None:
    found = client.get("run", run, Run)
    return found if found.state in ("done", "aborted", "held") else None
