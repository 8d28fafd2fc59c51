"""The console, driven by keys, with live updates built here in the controller's format."""

import re
from pathlib import Path

import pytest
from textual.pilot import Pilot
from textual.widgets import Input

from gridctl.errors import ConfigError
from gridctl.model.display.live import Figures, Health, IncidentRow, JobRow, Live, NodeRow
from gridctl.tui.settings.themes import themes
from support.console.console_world import FULL_UPDATE, HEALTH, HOSTILE, NODES, T0, ConsoleHarness, play
from support.marks import first_tuple_in_ci


@pytest.mark.costly
def test_from_the_fleet_to_a_node_and_back_with_keys() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        assert "1 FAULTY, 1 BLIND" in world.text("top")
        assert re.search(r"\b1 open incident\b", world.text("top"))
        await pilot.press("1")
        shown = world.lines_of("fleet")
        assert all(word in shown for word in ("r1", "f", "??")), shown
        await pilot.press("2")
        assert "gridctl nodes" in world.text("foot")
        assert "Xid 48" in world.lines_of("nodes")
        await pilot.press("j", "enter")
        assert "gridctl nodes n2" in world.text("foot")
        page = world.page("node")
        assert all(words in page for words in ("verdict:  faulty", "f fatal", "90 °C")), page
        await pilot.press("escape", "escape")
        assert world.app.current_view.name == "fleet"
        await pilot.press("3", "enter")
        assert "gridctl jobs llm" in world.text("foot")
        await pilot.press("enter")
        assert world.app.current_view.name == "nodes"
        assert "0 of 3" in world.text("foot"), "no node reports a rank of the job"
        await pilot.press("4", "enter")
        assert "gridctl incident show i-1" in world.text("foot")
        await pilot.press("question_mark")
        assert "Keys in incident" in world.page("help")

    play(world, test, (120, 30))


@pytest.mark.costly
@pytest.mark.parametrize("size", first_tuple_in_ci((40, 10), (80, 24), (300, 100)))
def test_header_and_footer_are_always_visible(size: tuple[int, int]) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        for key in ("1", "2", "enter", "question_mark"):
            await pilot.press(key)
            top, foot = (world.app.query_one(f"#{name}").region for name in ("top", "foot"))
            assert (top.y, top.height, foot.bottom) == (0, 1, size[1]), key

    play(world, test, size)


@pytest.mark.costly
def test_filters_use_the_cli_syntax_and_an_invalid_one_changes_nothing() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        async def types(text: str) -> None:
            await pilot.press("slash")
            world.app.query_one("#line", Input).value = text
            await pilot.press("enter")

        await pilot.press("slash")
        assert "only lists can be filtered" in world.text("foot")
        await pilot.press("2")
        await types("/risk>60 & rack~=r1")
        assert "1 of 3" in world.text("foot")
        assert "n2" in world.lines_of("nodes")
        assert "n1" not in world.lines_of("nodes")
        await types("/risk>")
        assert "filter, character" in world.text("foot")
        assert "1 of 3" in world.text("foot")
        await types("/!n2")
        assert "2 of 3" in world.text("foot")
        await pilot.press("slash", *"n3", "enter")  # letter by letter, as a person does
        assert "1 of 3" in world.text("foot")
        assert "/n3" in world.text("foot")
        await types("/")
        await pilot.press("e")
        assert "2 of 3" in world.text("foot"), "an unmonitored node is not healthy"
        await pilot.press("slash", "x", "escape")
        assert "2 of 3" in world.text("foot")
        assert world.app.current_view.name == "nodes"

    play(world, test)


@pytest.mark.costly
def test_stale_data_is_marked_until_the_controller_responds_again() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2")
        assert [line.rstrip()[-1:] == "?" for line in world.lines_of("nodes").splitlines()[1:4]] == [
            False,
            False,
            True,
        ]
        world.now_s += 60
        world.lines.put(None)
        await world.until(pilot, lambda: "STALE 60 s: no controller answers" in world.text("top"))
        assert all(line.rstrip()[-1:] == "?" for line in world.lines_of("nodes").splitlines()[1:4])
        assert "Xid 48" in world.lines_of("nodes"), "the last state stays visible"
        world.lines.put(Live(t_unix_s=T0 + 61, whole=True, health=HEALTH, nodes=NODES[:1]))
        await world.until(pilot, lambda: "1 node: all healthy" in world.text("top"))
        world.now_s += 5
        await world.until(pilot, lambda: "STALE 5 s: no updates from the controller" in world.text("top"))
        assert "1 node: health unknown" in world.text("top")

    play(world, test, (120, 30))


@pytest.mark.costly
@pytest.mark.parametrize("size", first_tuple_in_ci((80, 24), (300, 100), (40, 10), (1, 1)))
def test_untrusted_text_is_escaped(size: tuple[int, int]) -> None:
    node = NodeRow(name=HOSTILE, rack=HOSTILE, state=HOSTILE, verdict=HOSTILE, why=HOSTILE, gpus=1,
                   devices="\x1b", ranks=[HOSTILE], driver=HOSTILE, incident=HOSTILE)  # fmt: skip
    job = JobRow(name=HOSTILE, state=HOSTILE, world_size=1, ranks=1, epoch=1, step=1, nodes=[HOSTILE])
    incident = IncidentRow(id=HOSTILE, state=HOSTILE, kind=HOSTILE, node=HOSTILE, title=HOSTILE)
    health = Health(fleet=f"prod {HOSTILE}", pid=1, version="0", mode="acting")
    world = ConsoleHarness(
        Live(t_unix_s=T0, whole=True, health=health, nodes=[node], jobs=[job], incidents=[incident])
    )

    async def test(pilot: Pilot[None]) -> None:
        for key in ("1", "2", "3", "4", "5", "6", "w", "2", "enter", "m", "1", "m", "enter"):
            await pilot.press(key)
        page = world.page("node") + world.text("top") + world.text("foot") + world.lines_of("nodes")
        assert not {"\x1b", "\u202e", "\x07"} & set(page)

    play(world, test, size)


@pytest.mark.costly
def test_commands_and_themes() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        async def types(text: str) -> None:
            await pilot.press("colon")
            world.app.query_one("#line", Input).value = text
            await pilot.press("enter")

        for theme in ("light", "high-contrast", "colour-blind", "mono", "sixteen"):
            await types(f":theme {theme}")
            assert world.app.theme == theme
        await pilot.press("1")
        await types(":mode temperature")
        assert "colours: temperature" in world.text("foot")
        assert "n2 17" in world.lines_of("fleet"), "50 and 90 °C"
        await types(":node n3")
        assert "for 60 s" in world.page("node")
        await types(":no [such")
        assert "unknown command 'no [such'" in world.text("foot")
        await types(":quit")

    play(world, test)


def test_an_invalid_theme_error_names_the_file(tmp_path: Path) -> None:
    ours = themes(tmp_path)
    assert set(ours) >= {"dark", "light", "high-contrast", "colour-blind", "mono", "sixteen"}
    own = tmp_path / "mine.toml"
    text = (Path(__file__).parents[2] / "themes/dark.toml").read_text()
    own.write_text(text)
    assert "mine" in themes(tmp_path)
    for wrong in (
        text.replace('"#58b368"', '"grue"', 1),
        text.replace("dark = true", "dark = 7"),
        "[",
        text + "more = 1",
    ):
        own.write_text(wrong)
        with pytest.raises(ConfigError, match=r"mine\.toml"):
            themes(tmp_path)


@pytest.mark.costly
def test_new_metrics_are_shown_and_sorted_while_keys_are_pressed() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", *":sort temp_c desc", "enter")
        last = FULL_UPDATE.nodes[-1].name
        world.lines.put(
            Live(t_unix_s=FULL_UPDATE.t_unix_s + 1, figures=[Figures(last, [123], [1], [1], 0.0)])
        )
        while " 123" not in world.lines_of("nodes"):
            await pilot.press("j")
        assert last in world.lines_of("nodes").splitlines()[1]

    play(world, test, (160, 30))
