"""What the controller, the agents and the ranks log at debug level."""

import re

import pytest

from gridctl.control import ensure
from gridctl.errors import Refused
from gridctl.model.plans import Request
from support.fleets.swap_fleet import ended, gate, parked, swap_fleet, training, wait_for

LINE = re.compile(
    r"gridagent\.trace\[[0-9]+\]: \[job=lm rank=([0-9]+) generation=([0-9]+) step=([0-9]+)\] (.*)"
)
ATTEMPTING = """
import torch
from gridagent.train import Session

torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = Session(model=model, optimizer=optimizer)
for _ in session.steps(10**6):
    with session.attempt():
        model(torch.ones(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        session.end_step()
"""


def traced(path):
    """Return the rank, generation, step and text of each line that a session has logged."""
    found = LINE.findall(path.read_text())
    return [(int(rank), int(generation), int(step), text) for rank, generation, step, text in found]


def phases(lines, party):
    return [found[1] for *_, text in lines if (found := re.search(f"{party} is in phase ([A-Z]+)", text))]


@pytest.mark.rotating
def test_a_swap_shows_its_phases_in_the_log_of_each_process(monkeypatch):
    with swap_fleet() as fleet:
        with monkeypatch.context() as verbose:
            verbose.setenv("GRIDAGENT_LOG_LEVEL", "debug")
            fleet.nodes("n1", "n2", "n3", "n4")
            fleet.train("n1", "n2", "n3")
        monkeypatch.setenv("GRIDAGENT_LOG_LEVEL", "loud")
        fleet.park("n4")
        client = fleet.controller()
        training(client)
        parked(client)
        plan = client.plan(Request(node="n2", who="ann"))
        assert plan.bit_identical, plan.blockers
        run = ended(client, client.apply(plan.id, gate(plan)).id)
        assert run.state == "done"
        fleet.finish_job()

        homes = {name: agent.home for name, agent in fleet.agents.items()}
        survivor = traced(homes["n1"] / "rank-0.log")
        source = traced(homes["n2"] / "rank-1.log")
        target = traced(homes["n4"] / "spare-0.log")
        assert phases(survivor, "survivor:0")[-4:] == ["PREPARED", "COMMITTED", "READY", "RUNNING"]
        assert phases(source, "source:1")[-3:] == ["PREPARED", "COMMITTED", "RUNNING"]
        assert phases(target, "target:1") == ["ARMED", "GO", "PREPARED", "COMMITTED", "READY", "RUNNING"]

        ((rank, generation, step, text),) = [line for line in source if "phase COMMITTED" in line[3]]
        assert (rank, generation) == (1, 0)
        assert text.endswith(f"(boundary {step})")
        assert (0, 1, step, "entered generation 1") in survivor
        assert (1, 1, step, "entered generation 1") in target
        assert "created group 0" in [text for *_, text in target]

        chair = traced(next(homes[plan.chair.node].glob("rank-*.log")))
        votes = re.findall(
            r"chair got Received\(msg=Armed\(.*party='(.*)'", "\n".join(line[3] for line in chair)
        )
        assert sorted(votes) == ["source:1", "survivor:0", "survivor:2", "target:1"]
        assert any("the decision is commit" in text for *_, text in chair)

        assert "ignoring GRIDAGENT_LOG_LEVEL='loud'" in (homes["n4"] / "spare-0.log").read_text()
        assert f"(handover.join) of run {run.id} is done" in fleet.agents["n2"].log


def test_a_controller_that_a_command_starts_logs_tracebacks(monkeypatch):
    monkeypatch.setenv("GRIDCTL_LOG_LEVEL", "debug")
    with swap_fleet() as fleet:
        fleet.nodes("n1")
        client = ensure(fleet.home)
        fleet.clients.append(client)
        with pytest.raises(Refused):
            client.plan(Request(node="n9", who="ann"))
        log = fleet.home.log.read_text()
        assert re.search(r"DEBUG gridctl\.control\[[0-9]+\]: Traceback", log)
        assert log.count("listening on") == 1
        assert set(re.findall(r"DEBUG ([a-z0-9]+)", log)) == {"gridctl"}


def test_a_dead_rank_shows_as_an_abort_in_its_step(monkeypatch, tmp_path):
    monkeypatch.setenv("GRIDAGENT_LOG_LEVEL", "debug")
    script = tmp_path / "train.py"
    script.write_text(ATTEMPTING)
    monkeypatch.setattr("support.fleets.swap_fleet.SCRIPT", script)
    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2")
        fleet.train("n1", "n2")
        log = fleet.agents["n1"].home / "rank-0.log"
        wait_for("it trains", lambda: log.exists() and "keeps a slot in memory" in log.read_text())
        fleet.processes[1].kill()
        wait_for("rank 0 is blocked", lambda: "is blocked" in log.read_text())
        wait_for("the abort is logged", lambda: "aborted all groups" in log.read_text())
        blocked_step = int(re.search(r"step ([0-9]+) was aborted", log.read_text())[1])
        aborts = [line[:3] for line in traced(log) if line[3].startswith("aborted all groups")]
        assert aborts in ([(0, 0, blocked_step)], [(0, 0, blocked_step - 1)])
