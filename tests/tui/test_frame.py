"""What surrounds the views: header, tabs, footer, pausing, and loading on first use."""

import random
import subprocess
import sys

import pytest
from msgspec.structs import replace
from textual.events import Key
from textual.pilot import Pilot

from gridctl.actions.catalog import PLACES
from gridctl.model.display.live import Live
from gridctl.tui.app import known_keys
from gridctl.tui.bindings import BINDINGS
from gridctl.tui.frame.footer import Status, footer_lines
from gridctl.tui.frame.header import Item, header_lines
from gridctl.tui.frame.tabs import tabs
from gridctl.tui.settings.keys import YIELDING
from support.console.console_world import FULL_UPDATE, HEALTH, HOSTILE, NODES, T0, ConsoleHarness, play


def test_the_footer_always_ends_with_the_help_key() -> None:
    rng = random.Random(1)

    def text() -> str:
        return rng.choice(["", HOSTILE, "漢字 " * 60, "word " * 60])[: rng.randrange(150)]

    for _ in range(300):
        status = Status(text(), text(), [text()], text(), [("k", "word")] * rng.randrange(12), "?")
        width = rng.randrange(12, 220)
        last = footer_lines(status, width, rng.randrange(3, 60))[-1]
        assert last.plain.endswith("? help")
        assert last.cell_length <= width


def test_the_header_loses_no_item() -> None:
    rng = random.Random(2)
    for _ in range(300):
        items = [Item(f"<{at}{'x' * rng.randrange(30)}>") for at in range(rng.randrange(2, 12))]
        width = rng.randrange(40, 220)
        lines = header_lines(items[:-1], items[-1:], width)
        assert all(line.cell_length <= width for line in lines)
        assert all(any(item.text in line.plain for line in lines) for item in items)


@pytest.mark.parametrize("width", [40, 80, 100, 200])
def test_every_view_with_a_key_has_a_tab(width: int) -> None:
    for current in PLACES:
        found = tabs(current, {}, width)
        assert sum(map(len, found.values())) <= width
        assert all(place.key in found[name].plain for name, place in PLACES.items() if place.key)
        assert width < 80 or "spares" in found["spares"].plain


def test_no_view_binds_a_key_that_never_reaches_it() -> None:
    taken = {key for binding in BINDINGS if binding.id not in YIELDING for key in binding.key.split(",")}
    own = known_keys().keys() - {binding.id for binding in BINDINGS}
    usable = {"ctrl+c"}  # while a text field has the focus
    assert not [
        name
        for name, binding in known_keys().items()
        if name in own and set(binding.key.split(",")) <= taken - usable
    ]


def test_the_start_does_not_import_other_views() -> None:
    code = "import sys, gridctl.tui.app; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert "gridctl.tui.app" in loaded
    assert not [name for name in ("policy", "maintenance", "history") if f"tui.views.{name}" in loaded]


@pytest.mark.costly
def test_every_view_opens_in_ascii_without_a_controller() -> None:
    world = ConsoleHarness(FULL_UPDATE, ascii=True)

    async def test(pilot: Pilot[None]) -> None:
        for name, place in PLACES.items():
            world.app.go(name, "n1" * place.about)
            await world.until(pilot, lambda: world.app.current_view.size.height > 0)
            lines = [strip.text for strip in world.app.screen._compositor.render_strips()]
            assert "? help" in lines[-1], name
            assert all(map(str.isascii, lines)), "\n".join(lines)

    play(world, test, (80, 24))


@pytest.mark.parametrize("key", ["p", "a", "3"])
def test_a_pause_holds_the_view_but_not_the_header_and_ends_before_any_action(key: str) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.press("2", "p")
        before = world.lines_of("nodes")
        world.lines.put(Live(t_unix_s=T0 + 1, health=HEALTH, nodes=[replace(NODES[0], verdict="faulty")]))
        await world.until(pilot, lambda: "2 FAULTY" in world.text("top"))
        assert "PAUSED" in world.text("top")
        assert world.lines_of("nodes") == before
        await pilot.press(key)
        await world.until(pilot, lambda: not world.app.paused)
        assert world.app.picture.nodes["n1"].verdict == "faulty"

    play(world, test)


def test_a_tab_can_be_clicked_and_a_list_opened_with_a_filter() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await pilot.click("#tabs", offset=(world.text("tabs").index("jobs"), 0))
        await world.until(pilot, lambda: "gridctl jobs" in world.text("foot"))
        world.app.command("nodes risk>60")
        await world.until(pilot, lambda: "1 of 3" in world.text("foot"))

    play(world, test)


def test_a_key_typed_ahead_finds_a_new_view_at_its_size() -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        for key in ("2", "pagedown", "enter"):
            world.app.post_message(Key(key, None))
        await world.until(pilot, lambda: "gridctl nodes n3" in world.text("foot"))

    play(world, test)
