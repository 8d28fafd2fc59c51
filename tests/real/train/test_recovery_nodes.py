"""A node's agent dies or restarts while a job is stalled waiting for that node's rank."""

import signal

import pytest

from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model import fleet as model
from gridctl.model.runs import Incident
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job, Run
from support.fleets.swap_fleet import wait_for

JOB = Job("ddp")
FAULT = "late:1"


def lose_rank_1(it: Drill) -> None:
    it.run.pace(0.2)
    it.wait_for_sent_slots()
    it.strike(1)
    it.wait_stalled()


def rank_1(client: Client, run: Run, state: str) -> bool:
    """Return whether the job is stalled and rank 1 on n2 is in this state."""
    job = next((job for job in client.view("jobs", model.Job) if job.name == run.name), None)
    return (
        job is not None
        and job.state == "standing"
        and (job.ranks[1].node, job.ranks[1].state) == ("n2", state)
    )


@pytest.mark.matrix
def test_the_agent_of_the_dead_rank_restarts(crashing: CrashFleet) -> None:
    """The rank's own slots end with that agent, so those at its buddy serve."""
    with drill(crashing, JOB, FAULT) as it:
        lose_rank_1(it)
        wait_for("there is an incident", lambda: it.client.view("incidents", Incident))
        agent = crashing.agents["n2"]
        agent.end(signal.SIGKILL)
        wait_for("the node is silent", lambda: rank_1(it.client, it.run, "unknown"))
        agent.start("--allow-damage")
        assert agent.client().status().ranks == []
        wait_for("the new agent reports the rank lost", lambda: rank_1(it.client, it.run, "lost"))
        plan = it.do(node="n2")
        assert [(move.dead, move.origin) for move in plan.moves] == [(True, "n2")]
        assert plan.bit_identical, plan.blockers
        assert it.finish() <= plan.cost.steps_lost


def test_an_unreachable_node_is_recovered_only_with_assume_dead(crashing: CrashFleet) -> None:
    """Nobody has set anything up. Its agent is gone too, so it cannot report how the rank was launched."""
    with drill(crashing, JOB, FAULT) as it:
        lose_rank_1(it)
        crashing.agents["n2"].end(signal.SIGKILL)
        wait_for("the node is silent", lambda: rank_1(it.client, it.run, "unknown"))
        with pytest.raises(Refused, match="is unreachable") as refused:
            it.plan(node="n2")
        assert any("--assume-dead" in blocker.text for blocker in refused.value.blockers)
        plan = it.do(node="n2", assume_dead=True)
        assert "is unreachable and is assumed dead." in plan.notes[0]
        assert it.finish() <= plan.cost.steps_lost
