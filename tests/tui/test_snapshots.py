"""Screenshots of the console, at three sizes and in three themes. After an intended change, run:

GRIDCTL_SNAPSHOTS=write python -m pytest tests/tui/test_snapshots.py
"""

import os
import re
from contextlib import suppress
from itertools import product
from pathlib import Path

import pytest
from textual.pilot import Pilot

from support.console.console_world import FULL_UPDATE, ConsoleHarness, play
from support.marks import in_full

FOLDER = Path(__file__).with_name("snapshots")
THEMES = ("dark", "light", "mono")
SIZES = ((80, 24), (120, 36), (40, 12))
#: CI draws each theme and each size once.
PAIRS = list(zip(THEMES, SIZES, strict=True))
_FONT = re.compile(r"@font-face\s*{[^}]*}\s*")
#: Rich makes names of classes out of a digest of the contents.
_DIGEST = re.compile(r"terminal-\d+")


def drawn(world: ConsoleHarness) -> str:
    return _DIGEST.sub("terminal", _FONT.sub("", world.app.export_screenshot(title="gridctl", simplify=True)))


async def compare(world: ConsoleHarness, pilot: Pilot[None], name: str) -> None:
    file = FOLDER / f"{name}.svg"
    if os.environ.get("GRIDCTL_SNAPSHOTS") == "write":
        await pilot.pause(1.5)  # past the header's tick: the screen is at rest
        file.write_text(drawn(world))
    with suppress(AssertionError):  # the comparison below says more
        await world.until(pilot, lambda: drawn(world) == file.read_text())
    assert drawn(world) == file.read_text(), f"{file} differs; if intended, set GRIDCTL_SNAPSHOTS=write"


@pytest.mark.costly
@pytest.mark.parametrize(
    ("theme", "size"), [*PAIRS, *in_full(*(pair for pair in product(THEMES, SIZES) if pair not in PAIRS))]
)
def test_nodes_view_with_the_action_menu(theme: str, size: tuple[int, int]) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        world.app.theme = theme
        await pilot.press("2", "j", "a")
        await compare(world, pilot, f"acts-{theme}-{size[0]}x{size[1]}")

    play(world, test, size)


@pytest.mark.parametrize("size", SIZES)
def test_the_first_screen(size: tuple[int, int]) -> None:
    world = ConsoleHarness(FULL_UPDATE)

    async def test(pilot: Pilot[None]) -> None:
        await compare(world, pilot, f"overview-dark-{size[0]}x{size[1]}")

    play(world, test, size)
