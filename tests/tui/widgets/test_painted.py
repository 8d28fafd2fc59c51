"""After any sequence of operations the screen equals a full repaint: no change is missed."""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest
from textual.pilot import Pilot
from textual.strip import Strip

from gridctl.tui.widgets.heatmap import Heat
from gridctl.tui.widgets.table import Table
from support.console.bare_app import BareApp
from support.console.widget_rows import COLUMNS, Rack, Row, show

ACTS = 60
KEYS = ("j", "k", "g", "G", "pagedown", "pageup", "space", "ctrl+@", "h", "l", "enter")


def painted(app: BareApp) -> list[Strip]:
    """Return the screen's lines, using whatever is cached from earlier paints."""
    return app.screen._compositor.render_strips()


async def assert_matches_repaint(app: BareApp, pilot: Pilot[None], act: str) -> None:
    await pilot.pause()
    kept = painted(app)
    app.widget.notify_style_update()
    app.widget.refresh()
    await pilot.pause()
    assert [strip.text for strip in kept] == [strip.text for strip in painted(app)], act
    assert kept == painted(app), act


def act_on_table(table: Table[Row], rows: list[Row], chance: random.Random) -> str:
    """Apply one random operation other than a key press, updating `rows` to match."""
    act = chance.choice(
        ("change", "change", "change", "add", "remove", "sort", "keep", "freeze", "wide", "unmark")
    )
    changed: set[str] | None = set()
    if act == "change" and rows:
        for at in chance.sample(range(len(rows)), min(len(rows), chance.choice((1, 3, 20)))):
            rows[at] = rows[at]._replace(
                temp_c=chance.choice((None, 1, 50)),
                state=chance.choice(("ready", "blind")),
                stale=not rows[at].stale,
            )
            changed.add(rows[at].name)
    elif act == "add":
        rows.insert(chance.randrange(len(rows) + 1), Row(f"x{chance.randrange(10**6)}"))
        changed = None
    elif act == "remove":
        at = chance.randrange(len(rows) + 1)
        del rows[at : at + 3]
    elif act == "sort":
        table.sort_by(chance.choice(("", "temp", "name")), chance.random() < 0.5)
    elif act == "keep":
        table.keep = chance.choice((None, lambda row: row.state == "ready"))
    elif act == "freeze":
        table.frozen = not table.frozen
    elif act == "wide":
        table.wide = not table.wide
    elif act == "unmark":
        table.unmark()
    table.show(rows, changed)
    return act


def act_on_heat(heat: Heat, racks: list[dict[str, list[tuple[int, str]]]], chance: random.Random) -> str:
    act = chance.choice(("change", "change", "change", "add", "remove", "letters"))
    rack = chance.choice(racks)
    if act == "change" and rack:
        for node in chance.sample(sorted(rack), min(len(rack), chance.choice((1, 9)))):
            rack[node] = [(chance.randrange(8), chance.choice("..f?")) for _ in range(4)]
    elif act == "add":
        rack[f"n{chance.randrange(10**6)}"] = [(0, ".")] * 4
    elif act == "remove" and rack:
        del rack[chance.choice(sorted(rack))]
    elif act == "letters":
        heat.ascii = not heat.ascii
    show(heat, [Rack(f"r{at}", list(nodes.items())) for at, nodes in enumerate(racks)])
    return act


def run(widget: Any, act: Callable[[random.Random], Any], chance: random.Random) -> None:
    async def play() -> None:
        app = BareApp(widget)
        async with app.run_test(size=(40, 12)) as pilot:
            for _ in range(ACTS):
                if chance.random() < 0.5:
                    done = chance.choice(KEYS)
                    await pilot.press(done)
                else:
                    done = act(chance)
                await assert_matches_repaint(app, pilot, done)

    asyncio.run(play())


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(2))
def test_table(seed: int) -> None:
    table = Table(COLUMNS, lambda row: row.name, stale=lambda row: row.stale)
    rows = [Row(f"n{at:02}", temp_c=at) for at in range(30)]
    run(table, lambda chance: act_on_table(table, rows, chance), random.Random(seed))


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(2))
def test_heat(seed: int) -> None:
    heat = Heat()
    racks = [{f"r{rack}n{at}": [(0, ".")] * 4 for at in range(7)} for rack in range(7)]
    run(heat, lambda chance: act_on_heat(heat, racks, chance), random.Random(seed))
