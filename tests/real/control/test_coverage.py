"""An agent as `gridagent join` sets it up finds its sources; without one its node is unmonitored."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gridagent.common.journal import read
from gridctl.model.runs import Incident
from support.fleets.agents import Agent
from support.fleets.command_line import data, gridctl
from support.fleets.swap_fleet import SwapFleet, swap_fleet, wait_for
from support.samples.machines import H100, machine
from support.services.nvml_stub import Stub, library, stub

__all__ = ["library", "stub"]  # fixtures

DRIVER_NOT_LOADED = "!9"


@pytest.fixture
def fleet(stub: Stub, monkeypatch: pytest.MonkeyPatch) -> Iterator[SwapFleet]:
    monkeypatch.delenv("GRIDAGENT_DISCOVER")
    with swap_fleet() as made:
        yield made


def joined(fleet: SwapFleet, name: str, root: Path) -> Agent:
    return fleet.agent(name, f'sysroot = "{root}"\n').start()


@pytest.mark.matrix
def test_a_node_is_unmonitored_until_its_driver_loads_and_nobody_is_paged(
    fleet: SwapFleet, stub: Stub, tmp_path: Path
) -> None:
    def node(verdict: str, why: str = "") -> dict[str, Any]:
        def poll() -> dict[str, Any] | None:
            (found,) = data(fleet.root, "nodes", "n1")
            return found if found["verdict"] == verdict and why in found["status"]["unmonitored"] else None

        return wait_for(f"n1 is {verdict}", poll)

    def doctor() -> list[tuple[str, str]]:
        return [(c["state"], c["text"]) for c in data(fleet.root, "doctor") if c["what"] == "node n1"]

    stub.set("count", 2)
    stub.set("init", DRIVER_NOT_LOADED)
    agent = joined(fleet, "n1", root := machine(tmp_path / "n1", H100, H100))
    fleet.write_fleet_file()
    client = fleet.controller()
    why = (
        "nothing reads its 2 GPUs: NVML cannot be used: Driver Not Loaded; check the driver with `nvidia-smi`"
    )
    assert node("blind", why)["status"]["gpus"] == 2
    wait_for("its heartbeat was judged", lambda: verdicts(fleet))
    assert f"unmonitored: {why}" in gridctl(fleet.root, "nodes", "-o", "csv").stdout
    assert data(fleet.root, "fleet")["nodes_unmonitored"] == ["n1"]
    assert doctor() == [("warn", f"unmonitored: {why}")]
    assert b"gridagent_unmonitored 1.0" in agent.client().request("GET", "/metrics")
    assert verdicts(fleet) == ["blind"]

    stub.clear("init")
    node("healthy")
    wait_for("both are identified", lambda: all(agent.client().status().gpu_serials))
    status = agent.client().status()
    assert (status.gpu_serials, status.driver) == (["7700000000", "7700000001"], "999.10")
    assert status.gpu_model == "Stub 0 + Stub 1"
    assert [(state, text.endswith("2 GPUs, reads kmsg, nvml")) for state, text in doctor()] == [("ok", True)]
    assert (verdicts(fleet), client.view("incidents", Incident)) == (["blind", "healthy"], [])

    with (root / "dev/kmsg").open("a") as log:
        print("3,1,99999999999999,-;NVRM: Xid (PCI:0000:2a:00): 79, GPU has fallen off the bus.", file=log)
    node("faulty")

    gpus = data(fleet.root, "gpus")
    assert [seen["xid"] for gpu in gpus for seen in gpu["xids"]] == [79]
    assert gpus[0]["past"]["mem_used_mib"][-1] == gpus[0]["mem_used_mib"] > 0
    assert [(p["pid"], p["mem_used_mib"]) for p in gpus[0]["processes"]] == [(4000, 3072), (4001, None)]
    assert gridctl(fleet.root, "gpus", "n1/1").stdout.count(" 4001 ") == 1


def verdicts(fleet: SwapFleet) -> list[str]:
    return [
        record.data["kind"] for record in read(fleet.home.journal) if record.data.get("type") == "verdict"
    ]


def test_without_the_kernel_log_xids_come_from_nvml_and_a_gpu_that_vanishes_is_missed(
    fleet: SwapFleet, stub: Stub, tmp_path: Path
) -> None:
    stub.set("count", 2)
    agent = joined(fleet, "n1", machine(tmp_path / "n1", kernel_log=False))  # a sandbox hides the bus
    wait_for("NVML waits for events", lambda: len(stub.lines("registered")) == 2)
    stub.set("event", f"1 79 {2**32 - 1} {2**32 - 1}")
    with agent.client().stream(0) as records:
        assert any("Xid (PCI:0000:2a:00): 79" in record["v"].get("line", "") for record in records)
    status = agent.client().status()
    assert (status.unmonitored, status.gpus) == ("", 2)
    assert [source.name for source in status.sources or () if source.state == "failed"] == ["kmsg"]

    wait_for(
        "it has noted them",
        lambda: (file := agent.home / "gpus.json").exists() and "Stub 1" in file.read_text(),
    )
    agent.end()
    stub.set("init", "hang")
    client = agent.start().client()
    wait_for("NVML hangs", lambda: stub.lines("hanging"))
    status = client.status()
    assert (status.gpus, status.gpu_model) == (2, "Stub 0 + Stub 1")
    assert status.unmonitored.startswith("nothing reads its 2 GPUs")


def test_gpus_on_the_bus_are_unmonitored_without_the_python_package(
    fleet: SwapFleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "pynvml.py").write_text("raise ImportError")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    client = joined(fleet, "n1", machine(tmp_path / "n1", *[H100] * 8)).client()
    remedy = "nothing reads its 8 GPUs: nvidia-ml-py is missing: in a clone of gridctl, pip install"
    wait_for("it says so", lambda: client.status().unmonitored.startswith(remedy))
    assert [source.code for source in client.status().sources if source.name == "nvml"] == ["no-package"]


@pytest.mark.matrix
def test_a_job_that_cannot_start_opens_an_incident(fleet: SwapFleet, tmp_path: Path) -> None:
    def deaths() -> list[Incident]:
        return [i for i in client.view("incidents", Incident) if i.kind == "job_died" and i.findings]

    agent = joined(fleet, "n1", machine(tmp_path / "n1"))
    fleet.write_fleet_file()
    client = fleet.controller()
    for job, command in (("fine", ["true"]), ("broken", [sys.executable, "-c", "import missing"])):
        line = [sys.executable, "-m", "gridagent", "exec", f"--home={agent.home}", f"--job={job}", "--"]
        launched = {**os.environ, "WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "none"}
        for process in [subprocess.Popen([*line, *command], env=launched | {"RANK": rank}) for rank in "01"]:
            process.wait()
    (death,) = wait_for("an incident", deaths)
    assert death.title == "job broken died before it reported a step"
    assert "exit code 1" in death.findings[0]["why"][1]
