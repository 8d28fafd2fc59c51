"""The history's views by keyboard, on a real journal with real workers, here and through a controller."""

import asyncio
import csv
import json
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from textual import events
from textual.keys import _character_to_key
from textual.pilot import Pilot

from gridagent.common.journal import Journal, segments
from gridctl.cli.commands.tui import open_player
from gridctl.home import Home
from support.console.asked_world import painted
from support.console.console_world import FULL_UPDATE, ConsoleHarness, play
from support.fleets.swap_fleet import swap_fleet
from support.fleets.team import laptop
from support.samples import history_story, incident_story
from support.services.processes import command_lines

ENDLESS = "SELECT sum(hash(range)) FROM range(1000000000000000);"
DAY_S = 86400.0


class User(ConsoleHarness):
    def __init__(self, home: Home) -> None:
        super().__init__(FULL_UPDATE)
        self.app.preferences = replace(self.app.preferences, home=home, play=partial(open_player, home))

    @property
    def view(self) -> Any:
        return self.app.current_view

    def type(self, text: str) -> None:
        """Send keys in one burst."""
        named = {"\n": "enter", "\t": "tab", "\x1b": "escape", "\x0e": "ctrl+n"}
        for character in text:
            self.app.post_message(events.Key(named.get(character) or _character_to_key(character), character))

    async def waits(self, condition: Callable[[], object]) -> None:
        until_s = time.monotonic() + 120
        while not condition():
            assert time.monotonic() < until_s, painted(self)
            await asyncio.sleep(0.1)

    async def sees(self, text: str, after: str = "") -> None:
        self.type(after)
        handled = asyncio.Event()
        self.app.call_later(self.app.call_after_refresh, handled.set)
        await self.waits(lambda: handled.is_set() and text in painted(self))


@pytest.fixture(autouse=True)
def scratch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work in an empty directory; return the one that the workers' command lines name."""
    for name in ("work", "scratch"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "scratch"))
    return tmp_path / "scratch"


def last_week(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    """Write a story that began six days ago, and a costly incident a month before."""
    monkeypatch.setattr(history_story, "T0", now := time.time() - 6 * DAY_S)
    old = [
        history_story.opened(-30 * DAY_S, "i-old", "n1"),
        *history_story.swap(-30 * DAY_S, "i-old", "n1", "r-old", "n3"),
    ]
    home = Home.at(folder)
    with Journal(home.journal, lambda: now) as journal:
        for after_s, kind, data in (*old, *history_story.story()):
            now = history_story.T0 + after_s
            journal.append(kind, "ctl", data)
    home.policy_file.write_text("price_usd_per_gpu_h = 2.0\n")
    return home


def read_csv(name: str) -> list[dict[str, str]]:
    return list(csv.DictReader(Path(name).read_text().splitlines()))


def test_what_did_last_weeks_incidents_cost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    user = User(last_week(tmp_path, monkeypatch))
    usd = 2.0 * 32 * (2.7 + 360 + 0.5) / 3600  # 32 GPUs: two pauses, a stall and an aborted cutover

    async def test(_: Pilot[None]) -> None:
        await user.sees(f"At least 3.228 GPU-h, {usd:.2f} USD (1 unmeasured)", after="H")
        await user.sees("Lost and idle time cost")
        await user.sees("6.40 █████")
        assert user.view.cli_command() == "gridctl ask incident-cost --since 7d"
        await user.sees("exported", after="x\n")
        rows = read_csv("incident-cost.csv")
        assert sum(float(row["usd"] or 0) for row in rows) == pytest.approx(usd)
        assert [row["usd"] for row in rows if row["unmeasured"] == "1"] == [""]

        await user.sees("invalid time 'soon'", after="fsoon\n")
        assert "USD" not in painted(user)
        await user.sees("i-old", after="f60d\t\track\tnode=n1\n")
        await user.sees("exists: choose another name", after="xincident-cost.csv\n")
        await user.sees("exported", after="n1.json\n")
        await user.waits(lambda: not user.view.exporting.running)
        assert {row["node"] for row in json.loads(Path("n1.json").read_text())} == {"n1"}
        assert read_csv("incident-cost.csv") == rows

    play(user, test, (80, 24))


@pytest.fixture(params=["local", "context"])
def home(
    request: pytest.FixtureRequest, tmp_path: Path, scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Home]:
    if request.param == "local":
        incident_story.write(tmp_path / "journal")
        yield Home.at(tmp_path)
        return
    monkeypatch.setattr(tempfile, "tempdir", "/tmp")  # a socket's path must be short
    monkeypatch.setenv("TMPDIR", str(scratch))
    with swap_fleet() as fleet:
        fleet.nodes("n1")
        fleet.controller()
        yield laptop(fleet.home, tmp_path / "laptop", "vic", "viewer")


@pytest.mark.rotating
def test_keys_work_during_a_slow_query_and_escape_ends_its_process(home: Home, scratch: Path) -> None:
    user = User(home)

    async def test(_: Pilot[None]) -> None:
        await user.sees("+ handovers", after=":sql\n")
        await user.sees("Running for", after=f"{ENDLESS}\n")
        await user.waits(lambda: list(command_lines(scratch)))
        await user.sees("faulty", after="2")
        await user.sees("FROM handovers WHERE pause_ms", after="-\x0eFROM hand\t WHERE pau\t")
        assert user.view.asking.running
        await user.sees("Cancelled", after="\x1b")
        await user.waits(lambda: not list(command_lines(scratch)))

        await user.sees(
            "first 10,000 rows", after="\x0eSELECT range AS n, '=1+[/b]' AS n FROM range(10007);\n"
        )
        await user.sees("exported", after="x\n")
        assert read_csv("query.csv") == [{"n": str(n), "n_2": "'=1+[/b]"} for n in range(10007)]
        assert [(file.name, file.stat().st_mode & 0o777) for file in Path().iterdir()] == [
            ("query.csv", 0o600)
        ]

    play(user, test)


@pytest.mark.matrix
def test_from_a_closed_incident_to_its_report_the_audit_and_its_replay(tmp_path: Path) -> None:
    incident_story.write(tmp_path / "journal")
    user = User(Home.at(tmp_path))

    async def test(_: Pilot[None]) -> None:
        await user.sees("2 rows", after=":closed\nf2001-01-01\t2200-01-01\n")
        await user.sees("Summary ─", after="j\n")
        await user.sees("Timeline ─", after="t")
        await user.sees("exported the report", after="xreport.html\n")
        assert incident_story.INCIDENT in Path("report.html").read_text()
        await user.sees("Service levels", after=")")
        await user.sees("NOT VERIFIED", after=")f2001-01-01\n")
        await user.sees("handover")
        await user.sees("CHAIN INTACT, UNSIGNED", after="v")
        user.type(f":incident {incident_story.INCIDENT}\nR")
        await user.waits(lambda: user.app.replaying == incident_story.INCIDENT)

        (segment,) = segments(tmp_path / "journal")
        segment.write_bytes(segment.read_bytes().replace(b'"ctl"', b'"eve"', 1))
        await user.sees("FAILED at record 1", after=":audit\nvr")
        await user.sees("WARNING: the journal is damaged")
        await user.sees("HISTORY AS OF NOW")

    play(user, test)


@pytest.mark.rotating
def test_every_question_and_odd_results_are_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    user = User(last_week(tmp_path, monkeypatch))
    odd = "SELECT 1e308 * (range - 1) AS t_unix_s, 'nan'::DOUBLE, -1e308 a_s,"
    odd += " [1], {'a': 1}, chr(27) \"[/x]\" FROM range(3);"

    async def test(pilot: Pilot[None]) -> None:
        await user.sees("USD", after="H")
        for question in list(user.view.menu.rows)[1:]:
            user.type(f"csii:history {question.name}\n")
            await user.waits(lambda question=question: user.view.result.names == list(question.columns))
        await user.sees("Result", after="E")
        await user.waits(lambda: "pause_ms" in user.view.result.names)
        await user.sees("only a single SELECT", after="\x0eDROP VIEW runs;\n")
        await user.sees("\\x1b", after=f"\x0e{odd}\n")
        await user.sees("0 of 3 rows", after="ssssscccizz/nothing\n")
        await pilot.press("f8")
        assert user.view.editor.text == "DROP VIEW runs;"
        await user.sees("gridctl sql 'SELECT 1;'", after="\x0eSELECT\n1;\n")
        assert user.view.cli_command() == "gridctl sql 'SELECT\n1;'"
        await user.sees("first 10,000", after="\x0eFROM range(1000000000000);\n")
        await user.sees("exporting", after="x\n")
        await user.waits(lambda: list(Path().iterdir()))
        await user.sees("export cancelled", after="\x1b")
        await user.waits(lambda: not list(Path().iterdir()))
        await user.sees("incidents by kind", after=")")
        await user.sees("Comparison ─", after=" j C")
        await pilot.resize_terminal(20, 8)
        await pilot.press("H", ")", ")", ")", ")")

    play(user, test, (200, 60))
