"""A person edits a scenario in the console, and gets what its command prints."""

import csv
import json
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from textual.pilot import Pilot
from textual.widgets import Input

from gridctl.home import Home
from gridctl.tui.views.finops.studies import StudyView
from support.console.console_world import FULL_UPDATE, ConsoleHarness, play
from support.fleets.command_line import data


@pytest.mark.costly
def test_inputs_are_checked_shared_exported_and_undone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("prices.csv").write_text("item;price\ngpu hour;3,50 €\n", encoding="utf-8")
    world = ConsoleHarness(FULL_UPDATE, ascii=True)
    world.app.preferences = replace(world.app.preferences, home=Home.at(tmp_path / "home"))

    async def test(pilot: Pilot[None]) -> None:
        view = world.app.views["sizing"]
        assert isinstance(view, StudyView)

        async def settled() -> str:
            await pilot.pause()
            while any(task.running for task in view.tasks):
                await pilot.pause(0.02)
            await pilot.pause()
            return "\n".join(strip.text for strip in world.app.screen._compositor.render_strips())

        async def submit(key: str, text: str) -> str:
            await pilot.press(key)
            assert isinstance(world.app.focused, Input)
            world.app.focused.value = text
            await pilot.press("enter")
            return await settled()

        async def edit(name: str, text: str) -> str:
            view.inputs.table.move_to(name)
            return await submit("enter", text)

        world.app.go("sizing")
        await world.until(pilot, lambda: bool(view.heading))
        assert "nodes is not known" in await settled()
        await pilot.press("i")
        assert "nodes: it must be from 1" in await edit("nodes", "-3")
        await pilot.press("escape")
        assert "12 spares" in await edit("nodes", "128")
        assert view.page.text.replace("─", "").isascii()
        assert "EUR" in await edit("prices", "prices.csv")
        assert view.exported() is None, "the old answer is not that of these inputs"
        await edit("exchange_rate", "2")
        for name in ("a.json", "a.csv", "a.html"):
            await submit("x", name)

        printed = data(tmp_path / "home", *shlex.split(view.cli_command())[1:])
        assert json.loads(Path("a.json").read_text().replace('"typed"', '"flag"')) == printed
        values = {
            row["figure"]: row["value"] for row in csv.DictReader(Path("a.csv").read_text().splitlines())
        }
        assert float(values["inputs.usd_per_gpu_h"]) == 7
        assert "<svg" in Path("a.html").read_text()
        assert "--nodes 128" in world.app.views["forecast"].cli_command()
        await pilot.press("u")
        assert "nodes is not known" in await settled()

    play(world, test, (80, 24))
    assert not (tmp_path / "home").exists()
