"""Checkpoints, standbys, Slurm, silences and cordons from the console, against a real controller."""

import asyncio
import re
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
from textual.widgets import Input

from gridctl.client import routes
from support.fleets.checkpoint_commands import is_identical, requeue, taken
from support.fleets.console_person import Person, sit
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.swap_fleet import swap_fleet
from support.services.slurm import Cluster


async def answer(person: Person, **texts: str) -> None:
    dialog = await person.question()
    for name, text in texts.items():
        dialog.query_one(f"#field-{name}", Input).value = text
    await person.sees(f"{texts} is valid", lambda: not dialog.query_one("#do").disabled)
    await person.presses("shift+tab", "enter")
    await person.sees("it closes", lambda: person.app.screen is not dialog)


async def row(person: Person, name: str, wanted: Any = bool) -> None:
    person.app.command(name)
    view: Any = person.app.views[name]
    await person.sees(name, lambda: view.error or (view.row() and wanted(view.row())))
    assert not view.error


async def told(person: Person, text: str) -> None:
    await person.sees(text, lambda: text in " ".join(person.foot().split()))


def test_a_silence_a_cordon_and_the_lists_of_the_site() -> None:
    async def play(person: Person) -> None:
        await person.presses("A")
        person.app.command("silence node=n[1-2] until=2h")
        await answer(person)
        await answer(person, reason="cabling")
        await told(person, "are silenced")
        await row(person, "silences", lambda silence: silence.match == {"node": "n[1-2]"})
        await person.presses("a", "u")
        await answer(person, reason="done")
        await told(person, "resumed")
        await row(person, "topology")
        await person.presses("a", "o")
        await answer(person, typed="n1", reason="loose cable")
        await told(person, "n1: cordoned")
        await row(person, "latency")
        await row(person, "team", lambda member: member.role == "admin")
        await row(person, "config", lambda setting: "fleet.toml" in setting.origin)
        await row(person, "doctor")
        assert "loose cable" in str(person.app.current_view.answer)
        for name in ("approvals", "receivers"):
            person.app.command(name)
            await person.sees(name, lambda: person.app.current_view.answer is not None)

    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2")
        client = fleet.controller()
        sit(fleet, play)
        assert not client.request(routes.NOTIFY).silences


@pytest.mark.rotating
def test_a_job_is_protected_and_restored_bit_identically() -> None:
    async def apply(person: Person, line: str) -> None:
        person.app.command(line)
        await person.sees(line, lambda: "To apply" in person.page() or "R: try" in person.page())
        assert "To apply" in person.page(), person.page()
        await person.presses("a", "a")
        await answer(person, typed=job, reason="safety")
        await person.sees("its end", lambda: "DONE" in person.page())

    async def play(person: Person) -> None:
        await person.presses("A")
        await person.sees("the job", lambda: bool(person.app.picture.jobs))
        await apply(person, f"prove {job}")
        assert re.search("identical for [0-9]+ steps", " ".join(person.page().split())), person.page()
        await apply(person, f"standby {job} 1")
        await row(person, "standbys", lambda spare: spare.following.rank == 1)
        for line in (f"drop {job} 1", f"replicate {job} 20", f"cadence {job} 10 keep=5"):
            await apply(person, line)
        await row(person, "protection", lambda found: found.replication and found.checkpointing)
        saved.append(await asyncio.to_thread(taken, it))
        await row(person, "checkpoints", lambda found: found.id == saved[0].id)
        await person.presses("a", "v")
        await answer(person)
        await told(person, ": verified")
        requeue(it)
        await person.presses("a", "r")
        await answer(person)
        await answer(person, typed=job, reason="all ranks died")
        await told(person, ": restored")

    with closing(CrashFleet(5)) as fleet, drill(fleet, Job()) as it:
        job, saved = it.run.name, []
        sit(SimpleNamespace(home=it.home, agents=fleet.agents), play)
        is_identical(it, saved[0].step)


@pytest.mark.rotating
def test_a_node_is_drained_resumed_and_reserved_in_slurm() -> None:
    async def play(person: Person) -> None:
        await person.presses("A")
        await row(person, "slurm")
        for key in "du":
            await person.presses("a", key)
            await answer(person, typed="n1", reason="fan")
            await row(person, "slurm", lambda node, key=key: bool(node.reason) == (key == "d"))
        person.app.command("reserve n[1-2] 2h")
        await answer(person)
        await answer(person, typed="n[1-2]", reason="firmware")
        await row(person, "reservations", lambda found: found.nodes == ["n1", "n2"])

    with closing(Cluster()) as cluster, swap_fleet() as fleet:
        cluster.up()
        fleet.nodes("n1", "n2")
        with fleet.home.fleet_file.open("a") as file:
            file.write(f'[slurm]\nconf = "{cluster.root}/slurm.conf"\n')
        fleet.controller()
        sit(fleet, play)
