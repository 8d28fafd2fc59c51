"""The line-based console: in a pipe, and on a dumb terminal."""

from collections.abc import Iterator

import pytest

from gridctl.actions.catalog import PLACES
from gridctl.cli.exits import Exit
from gridctl.cli.plain import commands
from support.fleets.command_line import OnTerminal, gridctl
from support.fleets.swap_fleet import SwapFleet, swap_fleet


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1", "n2")
        yield made


@pytest.mark.quick
def test_console_commands_and_cli_commands_work_in_a_pipe(fleet: SwapFleet) -> None:
    typed = "\n".join(
        ["nodes", "nodes name=n2", "node n1", "incidents", "", "policy show 79", "nodes grue>1", "node n9",
         "gridctl fleet", "freeze fleet", "say 'x", "help", "quit", "nodes"]
    )  # fmt: skip
    done = gridctl(fleet.root, "tui", "--plain", types=typed)
    assert "\x1b" not in done.stdout + done.stderr
    assert done.stdout.count("n2 ") >= 2
    assert "the GPU has fallen off the PCIe bus" in done.stdout
    assert "other input runs as a gridctl command" in done.stdout
    for message in (
        "filter, character",
        "exit code 2",
        "exit code 4",
        "cannot prompt",
        "No closing quotation",
    ):
        assert message in done.stderr, done.stderr
    assert fleet.agents["n1"].client().status().frozen == []


@pytest.mark.matrix
def test_every_view_has_a_plain_form(fleet: SwapFleet) -> None:
    subjects = {"node": "n1", "rack": "r1", "gpu": "n1/0"}
    typed = [f":{name} {subjects.get(name, 'x') * place.about}" for name, place in PLACES.items()]
    done = gridctl(fleet.root, "tui", "--plain", types="\n".join(typed))
    assert all(place.text in done.stdout for place in PLACES.values()), "the help lists them"
    no_scheduler = done.stderr.count("has no [slurm] table") + done.stderr.count("add [kubernetes]")
    assert done.stderr.count(f"exit code {Exit.USAGE:d}") == no_scheduler, done.stderr


def test_the_end_of_the_input_ends_it(fleet: SwapFleet) -> None:
    assert "n1 " in gridctl(fleet.root, "tui", "--plain", types="nodes").stdout, "a final newline is optional"
    gridctl(fleet.root, "tui", "--plain", types="")


def test_a_dumb_terminal_asks_for_confirmation(fleet: SwapFleet) -> None:
    terminal = OnTerminal(fleet.root, "tui", "--plain", TERM="dumb")
    terminal.sees(r"gridctl> ")
    terminal.types("freeze fleet")
    terminal.sees(r"name: ")
    terminal.types("fleet")
    terminal.sees(r"reason: ")
    terminal.types("a test")
    terminal.sees(r"fleet: frozen")
    terminal.types("thaw fleet --yes --reason over")
    terminal.sees(r"fleet: thawed\s+gridctl> ")
    terminal.interrupts()
    assert terminal.ends() == Exit.INTERRUPTED


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("run r-1", "run show r-1"), ("run abort r-1", "run abort r-1"), ("incident i-1", "incident show i-1"),
     ("window m-1", "maintain show m-1"), ("planner n", "maintain plan n"), ("audit verify", "audit verify"),
     ("gridctl", ""), ("runs", "run list"), ("nodes risk>60 & rack~=r1", "nodes --where risk>60 & rack~=r1")],
)  # fmt: skip
def test_console_commands_map_to_cli_commands(typed: str, meant: str) -> None:
    assert [" ".join(words) for words in commands(typed.split())] == [meant]


def test_nodes_are_filtered_by_verdict_and_risk_as_in_the_console(fleet: SwapFleet) -> None:
    result = gridctl(fleet.root, "tui", "--plain", types="nodes risk<=100 & rack~=r1 & verdict!=faulty\n")
    assert all(word in result.stdout for word in ("VERDICT", "n1", "n2"))
