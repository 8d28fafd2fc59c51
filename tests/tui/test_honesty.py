"""The screen shows the current state, and no action runs that it has not allowed."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from textual.pilot import Pilot
from textual.widgets import Input

from gridctl.errors import ConfigError
from gridctl.model.display.live import Live
from gridctl.tui.actions.confirm import Field
from gridctl.tui.app import known_keys
from gridctl.tui.settings.keys import keymap
from support.console.asked_world import asked, painted
from support.console.console_world import FULL_UPDATE, NODES, T0, ConsoleHarness, play


@pytest.mark.costly
@pytest.mark.parametrize("key", "12")
def test_changes_to_a_hidden_view_are_painted_on_return(key: str) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press(key)
        assert "cc" not in painted(world).replace("ecc", "")
        await pilot.press("3")
        world.lines.put(Live(t_unix_s=T0 + 1, nodes=[replace(NODES[0], devices="cc", frozen=["fleet"])]))
        await world.until(pilot, lambda: "FROZEN: fleet" in world.text("top"))
        await pilot.press(key)
        await world.until(pilot, lambda: " cc" in painted(world))

    play(world, test)


@pytest.mark.costly
def test_rows_are_marked_while_the_controller_is_silent() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2")
        world.now_s += 4
        await world.until(pilot, lambda: painted(world).count(" ? │") == 3)
        world.lines.put(Live(t_unix_s=T0 + 4))
        await world.until(pilot, lambda: painted(world).count(" ? │") == 1)

    play(world, test)


@pytest.mark.costly
def test_a_confirmation_is_disabled_when_arming_expires() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.action_flow.arm()
        await pilot.press("4", "a", "a")
        question = asked(world)
        await world.until(pilot, lambda: question.accepts_input)
        question.query_one("#field-reason", Input).value = "mine"
        await world.until(pilot, lambda: not question.query_one("#do").disabled)
        world.now_s += 3600
        await world.until(pilot, lambda: question.query_one("#do").disabled)

    play(world, test)


def test_a_pathological_filter_terminates_and_unmarks_hidden_rows() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "space", "j", "space")
        world.app.filter("(.*.*)*@@|n1")
        await world.until(pilot, lambda: "1 of 3 | 1 marked" in world.text("foot"))

    play(world, test)


@pytest.mark.parametrize("name", ["ann", "Ann", "ann@elsewhere"])
def test_nobody_is_their_own_second_person(name: str) -> None:
    assert Field("second", "who", rejected_user="ann").wrong(name)


@pytest.mark.parametrize("line", ['"console.acts"="banana"', '"console.acts"="Ctrl+X"', '"replay.pause"="j"'])
def test_a_key_that_would_not_work_is_refused(tmp_path: Path, line: str) -> None:
    (tmp_path / "keys.toml").write_text(line)
    with pytest.raises(ConfigError):
        keymap(tmp_path / "keys.toml", known_keys())


def test_an_incident_offers_the_remedies_of_its_node() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("4")
        await world.until(pilot, lambda: bool(world.app.current_view.subjects()))
        offers = {keys: why for keys, _, why in world.app.offers(world.app.current_view)}
        assert (offers["a S"], offers["a C"]) == ("no known ranks on n2", "")

    play(world, test)
