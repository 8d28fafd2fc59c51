"""A real job is killed, started again, cancelled, and killed while no controller runs."""

import asyncio
import os
import signal
from typing import Any

from gridagent.common import journal
from gridctl.client.api import Client
from gridctl.model.display.live import FleetPicture
from gridctl.model.runs import Incident
from gridctl.tui.views.incident import incident_lines
from support.fleets.command_line import gridctl
from support.fleets.swap_fleet import SwapFleet, kill_controller, swap_fleet, training, wait_for
from support.services.notices import config, served


def records(fleet: SwapFleet, kind: str) -> list[dict[str, Any]]:
    return [record.data for record in journal.read(fleet.home.journal) if record.kind == kind]


def deaths(client: Client) -> list[Incident]:
    return [incident for incident in client.view("incidents", Incident) if incident.findings]


def end_ranks(pids: list[int], number: int) -> None:
    for each in (signal.SIGSTOP, number, signal.SIGCONT):  # or one would see its peer go, and raise
        for pid in pids:
            os.kill(pid, each)


def start_job(fleet: SwapFleet, client: Client) -> list[int]:
    fleet.train("n1", "n2")
    return [rank.pid for rank in training(client).ranks]


def play(fleet: SwapFleet, pages: list[Any]) -> None:
    client = fleet.controller()
    pids = start_job(fleet, client)
    (fleet.out / "save").touch()
    (saved,) = wait_for("the script saves", lambda: records(fleet, "checkpoint"))
    end_ranks(pids, signal.SIGKILL)
    wait_for("somebody is paged", lambda: pages)
    (incident,) = deaths(client)
    step = incident.findings[0]["job_end"]["last_step"]
    assert 5 <= step <= fleet.steps(0)[-1]
    assert incident.title in gridctl(fleet.root, "incidents").stdout
    listed = gridctl(fleet.root, "jobs").stdout.splitlines()
    assert ["lm", "died", "0", "2"] in [line.split()[:4] for line in listed], listed
    for shown in (
        str(pages[0][1]),
        "\n".join(incident_lines(incident, FleetPicture())),
        gridctl(fleet.root, "incident", "show", incident.id).stdout,
        gridctl(fleet.root, "incident", "report", incident.id).stdout,
    ):
        for words in (
            f"job lm died after step {step}",
            "ranks 0-1 on n1, n2: ",
            f"newest checkpoint: step {saved['step']} ",
            saved["path"],
        ):
            assert words in " ".join(shown.split())

    pids = start_job(fleet, client)
    wait_for("the receiver learns that it trains again", lambda: pages[1:])
    assert deaths(client)[0].state == "closed"
    end_ranks(pids, signal.SIGTERM)
    (note,) = wait_for("the end is noted", lambda: [n for n in records(fleet, "note") if "job_end" in n])
    assert "stopped by SIGTERM" in note["text"]
    assert len(deaths(client)) == 1
    assert "stopped by SIGTERM" in gridctl(fleet.root, "jobs", "lm").stdout

    pids = start_job(fleet, client)
    kill_controller(fleet.home)
    os.kill(pids[1], signal.SIGKILL)
    client = fleet.controller()
    wait_for("somebody is paged again", lambda: pages[2:])
    assert "rank 0 on n1: exit code 1" in str(pages[2][1]), "it has lost its peer"
    assert [incident.state for incident in deaths(client)] == ["closed", "open"]
    assert len(pages) == 3


def test_a_dead_job_pages_once_and_a_cancelled_one_does_not() -> None:
    async def main() -> None:
        async with served() as web:
            fleet.home.notify_file.write_text(config(f'kind = "webhook"\nurl = "{web.url}/hook"'))
            await asyncio.to_thread(play, fleet, web.received)

    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2")
        asyncio.run(main())
