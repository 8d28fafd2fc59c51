"""The heat map in an app: what it shows, how the cursor moves, and how little it repaints."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest
from rich.cells import cell_len
from rich.segment import Segment
from textual.pilot import Pilot
from textual.strip import Strip

from gridctl.tui.widgets.heatmap import Cell, Heat
from support.console.bare_app import BareApp
from support.console.hostile_text import HOSTILE
from support.console.widget_rows import Rack, show


class Counted(Heat):
    """Counts the lines that are requested and those that are rebuilt."""

    painted = made = 0

    def segments(self, y: int) -> list[Segment]:
        self.painted += 1
        return super().segments(y)

    def _line(self, line: int) -> list[Segment]:
        self.made += 1
        return super()._line(line)


class HeatApp(BareApp):
    def on_heat_moved(self, message: Heat.Moved) -> None:
        self.received.append(("moved", message.node))

    def on_heat_opened(self, message: Heat.Opened) -> None:
        self.received.append(("opened", message.node))


Drive = Callable[[HeatApp, Counted, Pilot[None]], Awaitable[None]]


def run(drive: Drive, groups: list[Rack], size: tuple[int, int]) -> None:
    async def play() -> None:
        heat = Counted()
        app = HeatApp(heat)
        async with app.run_test(size=(size[0] + 1, size[1])) as pilot:  # and the bar
            show(heat, groups)
            await pilot.pause()
            await drive(app, heat, pilot)

    asyncio.run(play())


CALM: tuple[Cell, ...] = ((0, "."),) * 4


def rack(name: str, nodes: int, cells: tuple[Cell, ...] = CALM) -> Rack:
    return Rack(name, [(f"{name}n{at:02}", cells) for at in range(nodes)])


def screen(heat: Heat) -> list[str]:
    return [Strip(heat.segments(y)).text for y in range(heat.size.height)]


MIXED = [
    Rack("r1", [("r1n1", ((0, "."), (3, "."), (7, "."), (5, "w"))), ("r1n2", ((7, "f"),) * 4)]),
    Rack("r2", [("r2n1", ((0, "?"),) * 4)]),
    Rack("r3", [("r3n1", ((1, "."), (1, "i")))]),
]

GOLDEN = {
    (40, False): [
        " r1          r2          r3",
        ">r1n1 ▁▄█w   r2n1 ????   r3n1 ▂i",
        " r1n2 ffff",
    ],
    (24, True): [
        " r1          r2",
        ">r1n1 ...w   r2n1 ????",
        " r1n2 ffff",
        "",
        " r3",
        " r3n1 .i",
    ],
    (9, True): [" r1", ">r1> ...w", " r1> ffff", "", " r2", " r2> ????"],
}


@pytest.mark.parametrize(("width", "letters"), GOLDEN)
def test_golden(width: int, letters: bool) -> None:
    async def drive(app: HeatApp, heat: Counted, pilot: Pilot[None]) -> None:
        heat.ascii = letters
        golden = GOLDEN[width, letters]
        assert heat.lines(width, 6)[: len(golden)] == golden
        await pilot.resize_terminal(width + 1, 20)
        await pilot.pause()
        assert [line.rstrip() for line in screen(heat)][: len(golden)] == golden

    run(drive, MIXED, (40, 20))


def test_equal_neighbours_are_one_segment_and_findings_stand_out() -> None:
    async def drive(app: HeatApp, heat: Counted, pilot: Pilot[None]) -> None:
        segments = {segment.text: str(segment.style) for segment in Strip(heat.segments(2))}
        assert "reverse" in segments["ffff"]
        segments = {segment.text: str(segment.style) for segment in Strip(heat.segments(1))}
        assert "reverse" in segments["????"]
        assert "reverse" not in segments["▁"]
        assert "reverse" in segments[">r1n1"]  # the cursor

    run(drive, MIXED, (40, 10))


def test_hostile_names_and_every_size() -> None:
    groups = [
        Rack(text, [(f"{at}{text}", ((99, text), (-1, "."), (3, "")))]) for at, text in enumerate(HOSTILE)
    ]

    async def drive(app: HeatApp, heat: Counted, pilot: Pilot[None]) -> None:
        for size in ((0, 0), (1, 1), (3, 2), (80, 24), (300, 100)):
            await pilot.resize_terminal(*size)
            await pilot.pause()
            await pilot.press("G", "k", "h", "l", "pageup", "g", "pagedown")
            for line in screen(heat):
                assert cell_len(line) == heat.line_width
                assert line.isprintable()
        show(heat, [])
        await pilot.pause()
        assert app.received[-1] == ("moved", "")
        await pilot.press("G", "j", "h", "enter", "pageup")
        assert heat.lines(80, 5) == []

    run(drive, groups, (80, 24))


def test_the_cursor_goes_from_node_to_node() -> None:
    # Two columns of racks: r0 (3 nodes) beside r1 (2), under them r2 (2) beside nothing.
    groups = [rack("r0", 3), rack("r1", 2), rack("r2", 2)]

    async def drive(app: HeatApp, heat: Counted, pilot: Pilot[None]) -> None:
        for key, node in (
            ("j", "r0n01"),
            ("l", "r1n01"),
            ("l", "r1n01"),
            ("k", "r1n00"),
            ("up", "r1n00"),
            ("j", "r1n01"),
            ("down", "r1n01"),
            ("left", "r0n01"),
            ("j", "r0n02"),
            ("right", "r1n01"),
            ("h", "r0n01"),
            ("pagedown", "r2n01"),
            ("l", "r2n01"),
            ("g", "r0n00"),
            ("G", "r2n01"),
            ("pageup", "r0n00"),
            ("end", "r2n01"),
        ):
            await pilot.press(key)
            await pilot.pause()
            assert heat.cursor == node, key
            assert any(f">{node}" in line for line in screen(heat))
        await pilot.press("enter")
        await pilot.pause()
        assert app.received[-1] == ("opened", "r2n01")
        await pilot.press("g")
        await pilot.pause()
        await pilot.click(heat, offset=(16, 2))
        assert heat.cursor == "r1n01"
        with pytest.raises(KeyError):
            heat.move_to("nobody")

    run(drive, groups, (26, 8))


def test_every_node_of_a_large_rack_is_reached() -> None:
    async def drive(app: HeatApp, heat: Counted, pilot: Pilot[None]) -> None:
        seen: set[str] = set()
        await pilot.press("g")
        for top in range(0, heat.length, heat.size.height):
            heat.slide(top)
            await pilot.pause()
            seen |= {word for line in screen(heat) for word in line.split() if word.startswith(("an", ">an"))}
        assert {word.lstrip(">") for word in seen} == {f"an{at:02}" for at in range(1250)}
        assert " a +32 " in heat.lines(160, 1)[0] or heat.top

    run(drive, [rack("a", 1250, ((0, "."),) * 8)], (160, 50))


@pytest.mark.costly
def test_only_changed_lines_are_painted() -> None:
    groups = [rack(f"r{at:02}", 32, ((0, "."),) * 8) for at in range(40)]

    async def drive(app: HeatApp, heat: Counted, pilot: Pilot[None]) -> None:
        heat.painted = heat.made = 0
        show(heat, groups)
        await pilot.pause()
        assert (heat.painted, heat.made) == (0, 0)

        groups[1] = Rack("r01", [("r01n00", ((7, "f"),) * 8), *groups[1].rows[1:]])
        groups[39] = Rack("r39", [("r39n00", ((7, "f"),) * 8), *groups[39].rows[1:]])
        show(heat, groups)
        await pilot.pause()
        assert (heat.painted, heat.made) == (1, 1)

        heat.painted = heat.made = 0
        await pilot.press("j")
        await pilot.pause()
        assert (heat.painted, heat.made) == (2, 2)

        heat.painted = heat.made = 0
        groups[0] = rack("r00", 32, ((6, "."),) * 8)
        show(heat, groups)
        await pilot.pause()
        assert heat.painted == heat.size.height
        assert heat.made == 32

    run(drive, groups, (160, 50))


def test_a_changed_fleet_is_laid_out_again_and_the_cursor_stays() -> None:
    async def drive(app: HeatApp, heat: Counted, pilot: Pilot[None]) -> None:
        heat.move_to("r1n01")
        show(heat, [rack("r9", 5), rack("r1", 2)])
        await pilot.pause()
        assert heat.cursor == "r1n01"
        assert any(">r1n01" in line for line in screen(heat))
        show(heat, [rack("r9", 5)])
        assert heat.cursor == "r9n00"

    run(drive, [rack("r0", 3), rack("r1", 2)], (26, 8))
