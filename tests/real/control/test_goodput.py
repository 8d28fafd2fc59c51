"""Goodput of the demo's job through a swap, a kill and checkpoints, against the script's own log."""

import os
import sys
import time
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path
from statistics import median

import pytest

from gridagent.wire import Schedule
from gridctl.demo.fleet import read_log
from gridctl.history import History
from gridctl.model.fleet import Job
from gridctl.model.plans import Gate, Request
from gridctl.model.policy import Retention
from support.fleets.agents import free_port
from support.fleets.command_line import data
from support.fleets.swap_fleet import JOB, SwapFleet, ended, parked, swap_fleet, training, wait_for

RANKS = 2
STEPS = 300  #: 2 % of the run is then several steps, however slow the machine is
#: Its steps are short, so their scatter on a busy machine is small against the run.
SCRIPT = Path(__file__).parents[2] / "support/jobs/mortal_demo.py"


def start_demo_job(fleet: SwapFleet) -> None:
    shared = {"WORLD_SIZE": str(RANKS), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    script = [sys.executable, str(SCRIPT), str(fleet.out), str(fleet.out / "stop")]
    for rank in range(RANKS):
        agent = fleet.agents[f"n{rank + 1}"]
        environment = {**os.environ, **shared, "RANK": str(rank), "OMP_NUM_THREADS": "1"}
        fleet._start(
            agent, "rank", ["exec", "--home", str(agent.home), "--job", JOB, "--", *script], environment
        )


@pytest.mark.rotating
def test_goodput_agrees_with_the_scripts_clock() -> None:
    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2", "n3", "n4")
        client, home = fleet.controller(), fleet.home.state
        fleet.park("n3")
        fleet.park("n4")
        parked(client, 2)
        launched_unix_s = time.time()
        start_demo_job(fleet)
        spawned_unix_s = time.time()

        def carry_out(request: Request) -> None:
            plan = client.plan(request)
            run = ended(
                client,
                client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="a test", yes=True)).id,
            )
            assert run.state == "done", run.text

        training(client)
        carry_out(Request(node="n2", to="n3"))
        (fleet.out / f"kill-{read_log(fleet.out, 1)[-1][3]}").touch()
        wait_for(
            "the job stalls",
            lambda: {r.state for r in client.view("jobs", Job)[0].ranks} == {"standing", "lost"},
        )
        carry_out(Request(runbook="recover-rank", job=JOB, to="n4"))
        training(client, max(STEPS, read_log(fleet.out, 0)[-1][0] + 20))
        log, moved = read_log(fleet.out, 0), read_log(fleet.out, 1)

        def stored(condition: str) -> list:
            return History.of(fleet.home, Retention()).query(
                f"SELECT count(DISTINCT rank) AS n FROM progress WHERE {condition} HAVING n = {RANKS}"
            )[1]

        carry_out(Request(runbook="checkpoint", job=JOB, schedule=Schedule(every_steps=50, memory_each=0)))
        wait_for("a checkpoint's stall is stored", lambda: stored("checkpoint_s > 0"))
        everything = gpu_s(data(home, "finops", "goodput"))
        until = datetime.fromtimestamp(log[-1][2], UTC).isoformat()
        result = data(home, "finops", "goodput", "--job", JOB, "--until", until)

    ended_unix_s = {step: t_unix_s for step, _, t_unix_s, _ in log}
    took_s = {after: ended_unix_s[after] - ended_unix_s[before] for before, after in pairwise(ended_unix_s)}
    swapped, killed = (after[0] for before, after in pairwise(moved) if before[3] != after[3])
    whole_s, took_s[0] = log[-1][2] - launched_unix_s, log[0][2] - launched_unix_s
    # The survivor may still be ending the step before.
    stalled = max((killed - 1, killed, killed + 1), key=took_s.__getitem__)
    expected = {
        use: max(0.0, took_s[at] - median(s for step, s in took_s.items() if abs(step - at) < 25))
        for use, at in {"start_up": 0, "swap_pauses": swapped, "stalled": stalled}.items()
    }
    expected["productive"] = whole_s - sum(expected.values())
    found = {use: seconds / RANKS for use, seconds in gpu_s(result).items()}
    print(whole_s, expected, found, sep="\n")
    # A busy machine makes long steps that nothing explains.
    found["productive"] += found["unknown"]
    # The launch's time is known only this well.
    assert found["start_up"] == pytest.approx(
        expected.pop("start_up"), abs=0.02 * whole_s + spawned_unix_s - launched_unix_s
    )
    assert {use: found[use] for use in expected} == pytest.approx(expected, abs=0.02 * whole_s)
    assert min(found[use] for use in expected) > 0
    assert found["repeated_steps"] == found["idle_spares"] == 0
    assert result["restarts"]["interruptions"]["value"] == 2
    assert min(everything["checkpoint_stalls"], everything["idle_spares"]) > 0


def gpu_s(result: dict) -> dict[str, float]:
    return {part["name"]: part["gpu_h"]["value"] * 3600 for part in result["parts"]}
