"""Back and forward, saved list layouts, help, copying and the palette."""

import base64
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from textual import events
from textual.pilot import Pilot
from textual.widgets import Input

from gridctl.actions.catalog import HOME
from gridctl.tui.data.navigation import Trail
from gridctl.tui.settings.preferences import ListLayout, SavedLayouts
from gridctl.tui.terminal.features import BYTES_MAX, truncate
from support.console.console_world import FULL_UPDATE, ConsoleHarness, play
from support.marks import first_in_ci

#: Used by tmux, screen and terminals: a default binding on these would never reach the console.
TAKEN = {f"ctrl+{letter}" for letter in "basqjoz"}


@given(st.lists(st.sampled_from(["a", "b", "c", "back", "forward", "toggle"]), max_size=40))
def test_the_trail_matches_a_reference_implementation(moves: list[str]) -> None:
    trail = Trail(("a", ""))
    been, at = [("a", "")], 0  # a browser's list of pages, and where one is in it
    for move in moves:
        if move == "back":
            assert trail.back() == (at > 0)
            at = max(0, at - 1)
        elif move == "forward":
            assert trail.forward() == (at + 1 < len(been))
            at = min(len(been) - 1, at + 1)
        elif move == "toggle":
            assert trail.toggle() == (at > 0)
            if at > 0:
                been, at = [*been[: at + 1], been[at - 1]], at + 1
        else:
            trail.go((move, ""))
            if been[at] != (move, ""):
                been, at = [*been[: at + 1], (move, "")], at + 1
        assert trail.at == been[at]
        assert trail.crumbs == been[max(0, at - 2) : at + 1]


def test_opening_a_view_does_not_steal_focus_from_the_command_line() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        for name in ("nodes", "fleet", "node", "policy"):
            world.app.go(name, "n1" if name == "node" else "")
            world.app.action_type(":")
            assert isinstance(world.app.focused, Input)
            await pilot.pause()
            assert isinstance(world.app.focused, Input), f"{name} has taken it since"

    play(world, test)


def test_keys_lead_back_and_forth() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "j", "enter")
        assert world.text("foot").startswith(f" {HOME} > nodes > n2")
        await pilot.press("left_square_bracket")
        assert world.text("foot").startswith(f" {HOME} > nodes ")
        await pilot.press("right_square_bracket")
        assert world.text("foot").startswith(f" {HOME} > nodes > n2")
        await pilot.press("minus")
        assert world.text("foot").startswith(" nodes > n2 > nodes ")
        await pilot.press("minus")
        assert " nodes > n2 " in world.text("foot")

    play(world, test)


@pytest.mark.costly
@pytest.mark.parametrize("enter", first_in_ci("enter", "ctrl+j"))
@pytest.mark.parametrize(
    ("burst", "foot"),
    [
        (": j o b s ENTER 2", f" {HOME} > jobs > nodes "),
        (": j o b x backspace s ENTER", f" {HOME} > jobs "),
        ("2 / n ENTER j ENTER", f" {HOME} > nodes > n2"),
        ("2 j 1 2 ENTER", "fleet > nodes > n2"),
    ],
)
def test_the_keys_of_one_burst_keep_their_order(burst: str, foot: str, enter: str) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        for key in burst.replace("ENTER", enter).split():
            name = {":": "colon", "/": "slash"}.get(key, key)
            world.app.post_message(events.Key(name, key if len(key) == 1 else None))
        await world.until(pilot, lambda: foot in world.text("foot"))

    play(world, test)


async def types(world: ConsoleHarness, pilot: Pilot[None], text: str) -> None:
    await pilot.press("colon")
    world.app.query_one("#line", Input).value = text
    await pilot.press("enter")


@pytest.mark.costly
def test_order_and_columns_are_kept_over_restarts(tmp_path: Path) -> None:
    file = tmp_path / "state" / "console.json"
    world = ConsoleHarness(FULL_UPDATE, saved_layouts=SavedLayouts(file))

    async def arrange(pilot: Pilot[None]) -> None:
        await pilot.press("2")
        await types(world, pilot, ":sort risk desc")
        assert "by risk desc" in world.text("foot")
        await types(world, pilot, ":columns name,risk")
        heading = world.lines_of("nodes").splitlines()[0].split()
        assert heading == ["NAME", "RIS▼"]
        for wrong in (":sort grue", ":columns name,grue"):
            await types(world, pilot, wrong)
            assert "invalid column" in world.text("foot"), wrong
            assert "choose from name verdict" in " ".join(world.text("foot").split()), wrong
        await types(world, pilot, ":sort risk state")
        assert "sort takes one column" in world.text("foot")
        await pilot.press("1")
        await types(world, pilot, ":sort risk")
        assert "only lists have columns" in world.text("foot")

    play(world, arrange)
    again = ConsoleHarness(FULL_UPDATE, saved_layouts=SavedLayouts(file))

    async def check(pilot: Pilot[None]) -> None:
        await pilot.press("2")
        lines = again.lines_of("nodes").splitlines()
        assert lines[0].split() == ["NAME", "RIS▼"]
        assert [line.replace(">", " ").split()[0] for line in lines[1:4]] == ["n2", "n1", "n3"]
        await types(again, pilot, ":columns")
        await types(again, pilot, ":sort")
        assert "VERDICT" in again.lines_of("nodes")
        await pilot.press("S")
        assert "by incident" in again.text("foot"), "the last column comes before none"
        await pilot.press("s", "s")
        assert "by name" in again.text("foot")

    play(again, check)
    assert SavedLayouts(file).layouts == {"nodes": ListLayout("name")}


@pytest.mark.parametrize("text", ["{", '{"nodes": 7}', "", '{"nodes": {"sort": "grue", "columns": ["x"]}}'])
def test_a_corrupt_layout_file_is_ignored(tmp_path: Path, text: str) -> None:
    file = tmp_path / "console.json"
    file.write_text(text)
    world = ConsoleHarness(FULL_UPDATE, saved_layouts=SavedLayouts(file))

    async def test(pilot: Pilot[None]) -> None:
        assert "grue" in text or "ignoring" in " ".join(world.text("foot").split())
        await pilot.press("2")
        assert "VERDICT" in world.lines_of("nodes")

    play(world, test)


def test_help_describes_the_previous_view_and_why_keys_are_unavailable() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("question_mark")
        page = world.page("help")
        assert f"Keys in {HOME}" in page
        assert "unavailable: only lists have columns" in " ".join(page.split())
        await pilot.press("question_mark", "escape", "4", "question_mark")
        page = " ".join(world.page("help").split())
        assert "a a ack: acknowledge it" in page
        assert "a o reopen: open it again (unavailable: i-1 is open)" in page
        assert "sort by the next column (unavailable" not in page
        await pilot.press("escape", "1", "w")
        assert "only lists have columns" in world.text("foot")

    play(world, test)


def test_no_binding_uses_a_key_reserved_by_terminals() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        for name in ("1", "2", "3", "4", "5", "6", "question_mark"):
            await pilot.press(name)
            assert not TAKEN & world.app.screen.active_bindings.keys()

    play(world, test)


def test_copies_go_through_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ConsoleHarness(FULL_UPDATE)
    written: list[str] = []

    async def test(pilot: Pilot[None]) -> None:
        driver = world.app._driver
        assert driver is not None
        monkeypatch.setattr(driver, "write", written.append)
        await pilot.press("2", "j", "y")
        await pilot.press("Y")
        await pilot.press("5", "y")
        assert "nothing to copy" in world.text("foot")
        monkeypatch.setenv("TMUX", "/tmp/x")
        await pilot.press("4", "y")
        assert "set-clipboard on" in world.text("foot")

    play(world, test)
    copied = [base64.b64decode(text[7:-1]).decode() for text in written if text.startswith("\x1b]52;c;")]
    assert copied == ["n2", "gridctl nodes", "i-1"]
    assert len(truncate("é" * BYTES_MAX).encode()) == BYTES_MAX


def test_the_palette_matches_fuzzily_and_runs_the_command() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("ctrl+p")
        await pilot.press("n", "o", "d", "e", "space", "n", "3")
        await world.until(pilot, lambda: len(world.app.screen.query("Option, OptionList")) > 0)
        await pilot.pause(0.3)
        await pilot.press("enter")
        await world.until(pilot, lambda: "> n3" in world.text("foot"))

    play(world, test)
