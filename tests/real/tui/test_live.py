"""The console on a terminal of its own, with a real controller and real agents."""

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridctl.cli.exits import Exit
from gridctl.control import connect
from gridctl.home import Home
from support.fleets.command_line import OnTerminal, data, gridctl
from support.fleets.console_person import Person, sit
from support.fleets.swap_fleet import SwapFleet, swap_fleet
from support.marks import first_in_ci

RESTORED = "\x1b[?1049l"


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2")
        yield made


def console(fleet: SwapFleet, *arguments: str) -> OnTerminal:
    return OnTerminal(fleet.root, "tui", *arguments, TERM="xterm-256color", COLORTERM="")


@pytest.mark.quick
def test_gridctl_alone_on_a_terminal_is_the_console(fleet: SwapFleet) -> None:
    terminal = OnTerminal(fleet.root, TERM="xterm-256color", COLORTERM="")
    terminal.sees(r"2 nodes:")
    terminal.presses("q")
    assert terminal.ends() == 0
    dumb = OnTerminal(fleet.root, TERM="dumb")
    dumb.sees(r"Usage: gridctl")
    assert dumb.ends() == Exit.USAGE


def test_it_shows_the_fleet_and_its_keys_lead_to_a_node(fleet: SwapFleet) -> None:
    terminal = console(fleet)
    terminal.sees(r"2 nodes:")
    terminal.presses("2")
    terminal.sees(r"gridctl nodes")
    terminal.presses("\r")
    terminal.sees(r"verdict:")
    terminal.presses("q")
    assert terminal.ends() == 0
    assert RESTORED in terminal.screen


def test_a_spare_that_no_plan_would_take_is_not_shown_as_ready(fleet: SwapFleet) -> None:
    spare = fleet.peer(fleet.agents["n2"], role="spare")
    fleet.home.policy_file.write_text("require_attestation = true")

    async def play(person: Person) -> None:
        await person.sees("why", lambda: any("attest" in s.why for s in person.app.picture.spares))
        picture = person.app.picture
        assert (picture.spares[0].state, picture.nodes["n2"].spare) == ("barred", "barred")

    try:
        sit(fleet, play)
    finally:
        spare.end()
        fleet.home.policy_file.unlink()


@pytest.mark.parametrize(("number", "code"), first_in_ci((signal.SIGHUP, 129), (signal.SIGTERM, 143)))
def test_a_signal_restores_the_terminal(fleet: SwapFleet, number: int, code: int) -> None:
    terminal = console(fleet, "--theme", "mono")
    terminal.sees(r"2 nodes:")
    terminal.signals(number)
    assert terminal.ends() == code
    assert RESTORED in terminal.screen


@pytest.mark.matrix
def test_a_lost_controller_is_shown_as_stale_and_replaced(fleet: SwapFleet) -> None:
    terminal = console(fleet)
    terminal.sees(r"2 nodes:")
    with connect(Home.at(fleet.root)) as client:
        pid = client.health()["pid"]
    os.kill(pid, signal.SIGSTOP)
    terminal.sees(r"STALE")
    os.kill(pid, signal.SIGKILL)
    terminal.screen = ""
    terminal.sees(r"[01] s old")
    with connect(Home.at(fleet.root)) as client:
        assert client.health()["pid"] != pid
    terminal.presses("q")
    assert terminal.ends() == 0


def test_the_first_live_update_is_complete_and_later_ones_are_deltas(fleet: SwapFleet) -> None:
    data(fleet.root, "nodes")
    with connect(Home.at(fleet.root)) as client:
        lines = client.live()
        first = next(lines)
        assert first.whole
        assert {row.name for row in first.nodes} == {"n1", "n2"}
        assert all(row.state == "ready" for row in first.nodes)
        fleet.agents["n1"].end(signal.SIGKILL)
        for line in lines:
            assert not line.whole
            if gone := [row for row in line.nodes if row.name == "n1" and row.state == "unreachable"]:
                break
        assert gone[0].silent_since_unix_s > 0
        assert gone[0].why


def test_without_a_terminal_it_says_what_to_use(fleet: SwapFleet) -> None:
    refused = gridctl(fleet.root, "tui", expect=Exit.USAGE)
    assert "gridctl tui --plain" in refused.stderr
    dumb = OnTerminal(fleet.root, "tui")
    assert dumb.ends() == Exit.USAGE
    assert "gridctl tui --plain" in dumb.screen
    unknown = OnTerminal(fleet.root, "tui", "--theme", "no[such", TERM="xterm")
    assert unknown.ends() == Exit.USAGE


def test_a_recording_is_replayed_without_anything_else(fleet: SwapFleet) -> None:
    recording = str(Path(__file__).parents[3] / "recordings/ecc-storm.jsonl.gz")
    terminal = console(fleet, "--replay", recording)
    terminal.sees(r"REPLAY 2026-11-01")
    terminal.presses(":seek end\r")
    terminal.sees(r"1 FAULTY")
    terminal.presses("q")
    assert terminal.ends() == 0
    none = console(fleet, "--replay", "/nonexistent")
    none.sees(r"No such file")
    assert none.ends() == Exit.USAGE


def test_a_console_ends_with_its_terminal(fleet: SwapFleet) -> None:
    terminal = console(fleet)
    terminal.sees(r"2 nodes:")
    terminal.presses("12" * 50)  # it has much to paint yet
    assert terminal.hangs_up() == 128 + signal.SIGHUP
