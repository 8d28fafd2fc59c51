"""The console's job, node and incident views, with a real controller, real agents and a real job."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.wire import StepEntry
from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model.health.findings import Finding
from gridctl.model.runs import Incident
from support.fleets.command_line import OnTerminal, data, gridctl
from support.fleets.swap_fleet import JOB, SwapFleet, swap_fleet, wait_for

YES = ("--yes", "--reason", "a test")


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        kernel_log(made).touch()
        made.nodes("n1", config=f'sources = ["log:{kernel_log(made)}?as=kmsg"]')
        made.nodes("n2")
        made.train("n1", "n2")
        made.controller()
        wait_for("the job trains", lambda: [job for job in data(made.root, "jobs") if job["step"] > 3])
        wait_for("steps are reported", lambda: client(made).get("steps", JOB, list[StepEntry])[3:])
        yield made
        (made.out / "stop").touch()


def kernel_log(fleet: SwapFleet) -> Path:
    return fleet.root / "kern.log"


def client(fleet: SwapFleet) -> Client:
    return fleet.clients[-1]


def fails(fleet: SwapFleet, gpu: int) -> Incident:
    """Write an Xid to the kernel log of n1 and return the open incident."""
    stamp = f"Dec  1 01:31:{gpu:02d} n1 kernel: [ 1000.{gpu:06d}]"
    with kernel_log(fleet).open("a") as log:
        log.write(f"{stamp} NVRM: Xid (PCI:0000:{gpu:02x}:00): 63, pid=1, name=x, Row remapping event\n")
    return wait_for("an incident is open", lambda: client(fleet).view("open-incidents", Incident))[0]


def console(fleet: SwapFleet) -> OnTerminal:
    terminal = OnTerminal(fleet.root, "tui", "--theme", "mono", TERM="xterm-256color", COLORTERM="")
    terminal.sees(r"2 nodes:")
    return terminal


@pytest.mark.matrix
def test_a_job_and_an_incident_are_opened_with_keys_and_lead_to_each_other(fleet: SwapFleet) -> None:
    name = fails(fleet, 1).id
    gridctl(fleet.root, "incident", "note", name, "loud fan")
    terminal = console(fleet)
    terminal.presses("3")
    terminal.sees(r"gridctl jobs")
    terminal.presses("\r")
    terminal.sees(r"2 of 2 active")
    terminal.sees(r"from step \d+")
    terminal.presses("}")
    terminal.sees(r"loss: lowest")
    terminal.sees("[\u2801-\u28ff]")
    terminal.presses("}")
    terminal.sees(r"LAST STEP")
    terminal.presses("4")
    terminal.sees(r"gridctl incidents")
    terminal.presses("\r")
    terminal.sees(r"nobody")
    terminal.presses("}}")
    terminal.sees(r"Xid 63")
    terminal.presses("}}}")
    terminal.sees(r"loud fan")
    gridctl(fleet.root, "incident", "ack", name, *YES)
    terminal.screen = ""
    terminal.presses("g")
    terminal.sees(r"acked by:")  # its value has another colour, and is sent apart
    terminal.sees(r"\w@")
    terminal.presses("o")
    terminal.sees(r"1  node +n1")
    terminal.screen = ""
    terminal.presses("1")
    terminal.sees(r"Node n1")
    terminal.sees(r"a bad memory row")
    terminal.presses("q")
    assert terminal.ends() == 0


def test_the_controller_serves_a_nodes_findings_and_a_jobs_steps(fleet: SwapFleet) -> None:
    fails(fleet, 2)
    found = wait_for(
        "it is found", lambda: [f for f in client(fleet).get("findings", "n1", list[Finding]) if f.xid == 63]
    )
    assert any("63" in why for why in found[0].why)
    steps = client(fleet).get("steps", JOB, list[StepEntry])
    assert [entry.step for entry in steps] == sorted(entry.step for entry in steps)
    assert all(entry.loss is not None for entry in steps)
    assert client(fleet).get("steps", "no such job", list[StepEntry]) == []
    with pytest.raises(Refused, match="no node 'n9'"):
        client(fleet).get("findings", "n9", list[Finding])


@pytest.mark.matrix
def test_a_checkpoint_reported_by_the_script_is_in_console_and_history(fleet: SwapFleet) -> None:
    (fleet.out / "save").touch()
    terminal = console(fleet)
    terminal.presses(":job lm\r")
    terminal.sees(r"checkpoint: +step \d+")
    terminal.presses("q")
    terminal.ends()
    output = gridctl(fleet.root, "sql", "SELECT job, path, state FROM checkpoints", "-o", "csv").stdout
    assert output.split()[1:] == [f"lm,{fleet.out / 'model.pt'},told"]
