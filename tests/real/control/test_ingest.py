"""The real controller when it is starved or restarted, and beside the agents of an earlier release."""

import contextlib
import json
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from compatibility.releases import RELEASES, unpack_code
from gridagent.common.journal import read
from gridctl.control.fleet.polling.lag import LAGGING_S
from gridctl.model.fleet import Node
from gridctl.model.plans import Plan
from support.fleets.command_line import environment, gridctl, run
from support.fleets.swap_fleet import (
    SwapFleet,
    ended,
    gate,
    kill_controller,
    parked,
    swap_fleet,
    training,
    wait_for,
)

XID = {"kind": "log", "source": "kmsg", "line": "NVRM: Xid (PCI:0000:1b:00): 79, GPU has fallen off the bus."}


def add_node(fleet: SwapFleet, name: str) -> None:
    """Start an agent with five samples a second, which loses a GPU at `lose_gpu`."""
    samples = [
        {"t": n / 5, "kind": "sample", "device": "gpu:0", "v": {"temp_c": 50 + n % 9}} for n in range(5000)
    ]
    parts: dict[str, list[Any]] = {"now": samples, "trigger": [XID | {"t": 0}, samples[-1]]}
    sources = []
    for start, records in parts.items():
        path = fleet.root / f"{name}-{start}.jsonl"
        path.write_text("".join(json.dumps(one | {"node": name}) + "\n" for one in [{}, *records]))
        sources.append(f"replay:{path}?start={start}")
    fleet.nodes(name, config=f"gpus = 1\nsources = {json.dumps(sources)}")


def lose_gpu(fleet: SwapFleet, name: str) -> None:
    (fleet.agents[name].home / "replay.go").touch()
    with fleet.agents[name].client().stream(0) as records:
        next(record for record in records if record["kind"] == "log")


def wait_verdicts(fleet: SwapFleet, *expected: str) -> None:
    client = fleet.controller()
    wait_for(str(expected), lambda: tuple(n.verdict for n in client.view("judged-nodes", Node)) == expected)


def found_on(fleet: SwapFleet, name: str) -> list[str]:
    records = (r.data for r in read(fleet.home.journal) if r.kind in ("finding", "decision"))
    return [f"{r['type']} {r['kind']}" for r in records if r["node"] == name and r["type"] != "choice"]


@contextlib.contextmanager
def stopped(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@contextlib.contextmanager
def starved(pid: int) -> Iterator[None]:
    """Let a process run only now and then."""
    over = threading.Event()

    def starve() -> None:
        while not over.wait(2.0):
            with stopped(pid):
                over.wait(LAGGING_S + 0.5)

    thread = threading.Thread(target=starve)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@pytest.mark.matrix
def test_a_starved_controller_says_so_sheds_only_samples_and_blames_no_node() -> None:
    with swap_fleet() as fleet:
        for name in ("n1", "n2"):
            add_node(fleet, name)
        wait_verdicts(fleet, "healthy", "healthy")
        client, before = fleet.controller(), found_on(fleet, "n1")
        pid, agent = client.health()["pid"], fleet.agents["n1"].client()
        with stopped(pid):
            lose_gpu(fleet, "n2")
            until_unix_s = agent.status().now_unix_s + 11
            wait_for("longer than a node may be silent", lambda: agent.status().now_unix_s > until_unix_s)
        with starved(pid):
            wait_for("it lags", lambda: client.health()["lag_s"])
            for command in ("nodes", "fleet", "doctor"):
                wait_for(
                    command, lambda c=command: "s behind" in run([c], environment(fleet.root), "").stdout
                )
        wait_verdicts(fleet, "healthy", "faulty")
        wait_for("it has caught up", lambda: not client.health()["lag_s"])
        assert client.health()["samples_shed"]
        assert found_on(fleet, "n1") == before
        assert "unreachable" not in gridctl(fleet.root, "nodes").stdout


def bury(fleet: SwapFleet, name: str) -> None:
    """Add more records to an agent's spool than a controller without cursors would read."""
    agent = fleet.agents[name]
    agent.end()
    (agent.home / "replay.go").unlink()
    segment = max((agent.home / "spool").glob("*.jsonl"))
    beat = json.loads(segment.read_text().splitlines()[-1]) | {"kind": "beat", "v": {}}
    with segment.open("a") as file:
        file.writelines(json.dumps(beat | {"seq": beat["seq"] + n}) + "\n" for n in range(1, 21_000))
    agent.start()


def test_a_restart_loses_no_event_and_forgets_no_fault_however_old() -> None:
    def stop_when_read() -> None:
        client, seq = fleet.controller(), fleet.agents["n1"].client().status().stream_seq
        wait_for("all is read", lambda: client.health()["followed"].get("n1", 0) > seq)
        gridctl(fleet.root, "controller", "stop")

    with swap_fleet() as fleet:
        add_node(fleet, "n1")
        stop_when_read()
        lose_gpu(fleet, "n1")
        bury(fleet, "n1")
        wait_verdicts(fleet, "faulty")
        stop_when_read()
        before = found_on(fleet, "n1")
        wait_verdicts(fleet, "faulty")
        stop_when_read()
        assert found_on(fleet, "n1") == before
        assert before.count("decision gpu_lost") == 1


def test_an_agent_before_0_4_0_is_refused(tmp_path: Path) -> None:
    unpack_code("dc8c3c4d", tmp_path)
    with swap_fleet(execute=True) as fleet:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path / "agent"))
            add_node(fleet, "n1")
        client = fleet.controller()
        (node,) = wait_for("it is polled", lambda: [one for one in client.view("nodes", Node) if one.error])
        assert not node.reachable
        assert node.error == "its agent has version 0.3.0: upgrade gridctl-agent to 0.4.0 or newer"


@pytest.mark.rotating
@pytest.mark.parametrize("release", RELEASES[RELEASES.index("8e324db7") :])
def test_agents_of_an_earlier_release_report_a_fault_and_swap(release: str, tmp_path: Path) -> None:
    unpack_code(release, tmp_path)
    with swap_fleet(execute=True) as fleet:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PYTHONPATH", str(tmp_path / "agent"))
            for name in ("n1", "n2", "n3", "n4"):
                add_node(fleet, name)
            fleet.train("n1", "n2", "n3")
            fleet.park("n4")
        version = fleet.agents["n2"].client().status().version
        assert f'"{version}"' in (tmp_path / "agent/gridagent/__init__.py").read_text(), "it is that agent"
        client = fleet.controller()
        training(client)
        parked(client)
        wait_for("cursors are stored", (fleet.root / "cursors.json").exists)
        kill_controller(fleet.home)
        lose_gpu(fleet, "n2")
        client = fleet.controller()
        plan = wait_for("a plan is proposed", lambda: client.view("plans", Plan))[0]
        assert plan.node == "n2"
        found = ended(client, client.apply(plan.id, gate(plan, "a lost GPU")).id)
        assert found.state == "done", found
        fleet.finish_job()
