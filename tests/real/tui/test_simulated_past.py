"""Every account of the simulated fleet tells of the same swaps."""

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridctl.client.api import Client
from gridctl.client.queries import fetch_digest, fetch_logs
from gridctl.demo.simulation import Simulation, timeline, world
from gridctl.finops import goodput
from gridctl.finops.ledger_source import read_ledger
from gridctl.finops.scenario import Scenario
from gridctl.history import History
from gridctl.history.query import ask
from gridctl.history.report import derive, source
from gridctl.model.display.live import Live
from gridctl.model.display.logs import LogQuery
from gridctl.model.display.units import duration
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.model.runs import Incident, Run
from gridctl.tui.app import ConsoleApp
from gridctl.tui.settings.preferences import Preferences
from gridctl.tui.settings.themes import themes
from support.fleets.agents import wait_for
from support.fleets.console_person import Person

#: What took place, by the node that was left.
SWAPS = {swap.node: swap for job in world.JOBS for swap in timeline.earlier(job).swaps}
PAUSES_S = pytest.approx({node: swap.pause_s for node, swap in SWAPS.items()})
GPU_H = {
    node: swap.pause_s * len(world.JOB_OF[node].nodes) * world.GPUS / 3600 for node, swap in SWAPS.items()
}


def check_history(history: History, runs: list[Run]) -> None:
    def answer(name: str, column: str) -> dict[str, float]:
        question = ask.questions(Path("/nonexistent"))[name]
        sql = ask.compose(history, question, ask.QueryOptions(until_unix_s=time.time()), Policy())
        return dict(history.query(f"SELECT node, {column} FROM ({sql}) WHERE {column} > 0")[1])

    assert dict(history.query("SELECT node, pause_ms / 1000 FROM handovers")[1]) == PAUSES_S
    assert answer("swaps", "pause_ms / 1000") == PAUSES_S
    assert answer("incident-cost", "gpu_h") == pytest.approx(GPU_H)

    newest = runs[-1]
    postmortem = derive.report(source.read(history, newest.incident))
    assert postmortem.times.pause_s == pytest.approx(SWAPS[newest.node].pause_s)
    assert postmortem.cost
    assert postmortem.cost.gpu_h == pytest.approx(GPU_H[newest.node])

    costs = goodput.compute(Scenario(), read_ledger(history, "", 0, time.time()))
    assert not costs.too_little
    assert costs.restarts.interruptions.value == len(SWAPS)
    # The ledger measures a pause against the usual step time, which varies by a percent.
    assert costs.restarts.hot_swap_gpu_h.value == pytest.approx(sum(GPU_H.values()), rel=0.01)


def check_logs(client: Client, run: Run) -> None:
    lines = fetch_logs(client, run.job, LogQuery(rank=SWAPS[run.node].rank)).lines
    (move,) = (line for line in lines if line.kind == "move")
    assert move.node == SWAPS[run.node].target
    assert run.id in move.text
    assert lines[-1].kind == "output"


def check_next_swap(client: Client) -> None:
    """The recommendation and the plan expect the same pause, and one like those of the past."""
    (incident,) = wait_for(
        "the fault is assessed",
        lambda: [i for i in client.view("open-incidents", Incident) if i.node == world.FAULTY and i.choice],
    )
    cost = client.preview(Request(node=world.FAULTY, who="ann")).cost
    (swap_now,) = (one for one in incident.choice["alternatives"] if one["action"] == "swap_now")
    (pause,) = (part for part in swap_now["cost"]["parts"] if part["name"] == "pause")
    assert pause["gpu_h"] == pytest.approx(cost.pause_gpu_h, rel=0.01)
    pauses_s = [swap.pause_s for swap in SWAPS.values()]
    assert min(pauses_s) <= cost.pause_s <= max(pauses_s)


async def check_console(simulation: Simulation, run: Run) -> None:
    def listen() -> Iterator[Live]:
        with simulation.connect() as controller:
            yield from controller.live()

    app = ConsoleApp(listen, simulation.connect, themes(Path("/nonexistent")), Preferences(simulated=True))
    pause = duration(SWAPS[run.node].pause_s)
    async with app.run_test(size=(120, 30)) as pilot:
        person = Person(pilot, app)
        await person.sees("the fleet", lambda: bool(app.picture.nodes))
        app.command(f"runbook {run.id}")
        await person.sees("the run's pause", lambda: f"cutover:   {pause}" in person.page())
        app.command("digest")
        await person.sees("the digest's pause", lambda: pause in person.page("digest"))


@pytest.mark.rotating
def test_runs_digest_postmortem_queries_costs_logs_and_console_agree_on_the_swaps() -> None:
    with Simulation() as simulation, simulation.connect() as client:
        runs = client.view("runs", Run)
        assert len(runs) == len(SWAPS) == 7
        assert {run.node: run.transfer.measured.pause_s for run in runs if run.transfer} == PAUSES_S

        digest = fetch_digest(client, -timeline.BEGIN_S)
        for listed in (digest.faults, digest.swaps):  # a swap after a node's fault is in both
            entries = [entry for entry in listed if entry.rung == "hot-swap"]
            assert sorted(entry.incident for entry in entries) == sorted(run.incident for run in runs)
            assert {entry.node: entry.stalled_s for entry in entries} == PAUSES_S

        check_history(History(simulation.home.journal, spool=simulation.home.spool), runs)
        check_logs(client, runs[-1])
        check_next_swap(client)
        asyncio.run(check_console(simulation, runs[-1]))
