"""The table in an app: what it shows, how it moves, and how little it paints."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from rich.cells import cell_len
from rich.segment import Segment
from textual.pilot import Pilot
from textual.strip import Strip

from gridctl.tui.widgets.table import Table
from support.console.bare_app import BareApp
from support.console.hostile_text import HOSTILE
from support.console.widget_rows import COLUMNS, Row


class Counted(Table[Row]):
    """Counts the lines it is asked for and the rows it builds."""

    painted = built = 0

    def segments(self, y: int) -> list[Segment]:
        self.painted += 1
        return super().segments(y)

    def _row(self, key: str, width: int) -> list[Segment]:
        self.built += 1
        return super()._row(key, width)


class TableApp(BareApp):
    def on_table_moved(self, message: Table.Moved) -> None:
        self.received.append(("moved", message.key))

    def on_table_opened(self, message: Table.Opened) -> None:
        self.received.append(("opened", message.key))

    def on_table_marked(self, message: Table.Marked) -> None:
        self.received.append(("marked", message.key))


def run(
    drive: Callable[[TableApp, Counted, Pilot[None]], Awaitable[None]],
    rows: list[Row],
    size: tuple[int, int] = (44, 8),
) -> None:
    async def play() -> None:
        table = Counted(COLUMNS, lambda row: row.name, stale=lambda row: row.stale)
        app = TableApp(table)
        async with app.run_test(size=(size[0] + 1, size[1])) as pilot:  # and the bar
            table.show(rows)
            await pilot.pause()
            await drive(app, table, pilot)

    asyncio.run(play())


def fleet(count: int) -> list[Row]:
    return [Row(f"n{at:03}", temp_c=at % 50) for at in range(count)]


def screen(table: Table[Any]) -> list[str]:
    return [Strip(table.segments(y)).text for y in range(table.size.height)]


SHOWN = [
    Row("n1", "faulty", 91, "Xid 79: fallen off the bus"),
    Row("n2", "blind", None, "nothing heard for 40 s", stale=True),
    Row("n3"),
]

GOLDEN = {
    60: [
        "  node   state     °C why",
        "> n1     faulty    91 Xid 79: fallen off the bus",
        " *n2     blind      - nothing heard for 40 s               ?",
        "  n3     ready     40",
    ],
    34: [
        "  node   state     °C why",
        "> n1     faulty    91 Xid 79: f…",
        " *n2     blind      - nothing h… ?",
        "  n3     ready     40",
    ],
    24: [
        "  node   state     °C  >",
        "> n1     faulty    91",
        " *n2     blind      -  ?",
        "  n3     ready     40",
    ],
    8: ["  node >", "> n1", " *n2   ?", "  n3"],
}


@pytest.mark.parametrize("width", GOLDEN)
def test_golden(width: int) -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        await pilot.press("j", "space", "k")
        assert table.lines(width, 4) == GOLDEN[width]
        await pilot.resize_terminal(width + 1, 6)
        await pilot.pause()
        assert [line.rstrip() for line in screen(table)] == [*GOLDEN[width], "", ""]

    run(drive, SHOWN)


def test_state_is_never_colour_alone() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        styles = {
            segment.text.strip(): str(segment.style) for y in (1, 2) for segment in Strip(table.segments(y))
        }
        assert "bold" in styles["faulty"]
        assert "bold" in styles["blind"]
        assert "dim" not in styles["blind"]  # as prominent as a fault, even if stale
        assert "dim" in styles["n2"]
        assert Strip(table.segments(2)).text.endswith("?")
        table.ascii = True
        table.sort_by("temp")
        assert all(line.isascii() for line in table.lines(20, 4)[1:])
        assert "^" in table.lines(60, 4)[0]

    run(drive, SHOWN)


def test_untrusted_text_in_every_cell_is_escaped() -> None:
    hostile = [Row(f"{at}{text}", text, at, text) for at, text in enumerate(HOSTILE)]

    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        for size in ((44, 20), (9, 20), (120, 20)):
            await pilot.resize_terminal(*size)
            await pilot.pause()
            for line in screen(table):
                assert cell_len(line) == table.line_width
                assert line.isprintable()
        assert table.counts == (len(hostile), len(hostile))

    run(drive, hostile)


def test_every_size() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        for size in ((0, 0), (1, 1), (2, 3), (80, 24), (300, 100), (5, 1)):
            await pilot.resize_terminal(*size)
            await pilot.pause()
            await pilot.press("G", "pageup", "space", "space", "l", "h")
            for line in screen(table):
                assert cell_len(line) == table.line_width
            table.show(fleet(100), {"n003"})
            await pilot.pause()
        assert table.lines(0, 0) == []

    run(drive, fleet(100))


def test_keys_move_the_cursor_and_it_stays_visible() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        for key, at in (
            ("j", 1),
            ("down", 2),
            ("k", 1),
            ("pagedown", 7),
            ("G", 99),
            ("up", 98),
            ("pageup", 92),
            ("home", 0),
            ("up", 0),
            ("end", 99),
            ("j", 99),
            ("g", 0),
        ):
            await pilot.press(key)
            await pilot.pause()
            assert table.cursor == f"n{at:03}"
            assert sum(line.startswith(f"> {table.cursor}") for line in screen(table)) == 1
        await pilot.press("enter")
        await pilot.pause()
        assert app.received[:2] == [("moved", "n000"), ("moved", "n001")]
        assert app.received[-1] == ("opened", "n000")
        await pilot.click(table, offset=(5, 3))
        assert table.cursor == "n002"
        with pytest.raises(KeyError):
            table.move_to("nobody")

    run(drive, fleet(100))


def test_the_cursor_follows_its_row_and_survives_its_removal() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        table.sort_by("temp", descending=True)
        table.move_to("n003")
        table.show([*fleet(3), Row("n003", temp_c=99), Row("n004", temp_c=4)], {"n003"})
        assert table.order[0] == table.cursor == "n003"
        table.show([*fleet(3), Row("n004", temp_c=4)], ())
        assert table.cursor == table.order[0] == "n004"
        table.show([], ())
        await pilot.pause()
        assert (table.cursor, app.received[-1]) == ("", ("moved", ""))
        await pilot.press("j", "k", "G", "space", "enter", "pagedown", "ctrl+@")
        assert table.counts == (0, 0)

    run(drive, fleet(5))


def test_marks_and_ranges() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        await pilot.press("space", "j", "j", "j", "ctrl+@")
        assert table.marked == {"n000", "n001", "n002", "n003"}
        assert [line[1] for line in screen(table)[1:6]] == ["*", "*", "*", "*", " "]
        await pilot.press("space")
        assert table.marked == {"n000", "n001", "n002"}
        table.unmark()
        await pilot.pause()
        assert not table.marked
        assert app.received[-1][0] == "marked"
        assert not any("*" in line for line in screen(table))

    run(drive, fleet(20))


@pytest.mark.parametrize("how", ["mark", "freeze"])
def test_nothing_moves_under_the_cursor_while_held(how: str) -> None:
    hot = [*fleet(3), Row("n003", temp_c=90), Row("n009", temp_c=95)]

    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        table.sort_by("temp", descending=True)
        assert table.order == ["n004", "n003", "n002", "n001", "n000"]
        if how == "mark":
            await pilot.press("j", "j", "space")
        else:
            table.frozen = True
        table.show(hot, {"n003", "n009"})  # n004 is gone, n009 is new
        assert table.order == ["n004", "n003", "n002", "n001", "n000", "n009"]
        assert table.counts == (5, 5)
        await pilot.pause()
        lines = screen(table)
        assert lines[1].endswith("x")
        assert " 90 " in lines[2]
        assert table.row("n004") is None
        if how == "mark":
            await pilot.press("space")
        else:
            table.frozen = False
        assert table.order == ["n009", "n003", "n002", "n001", "n000"]
        await pilot.pause()
        assert not any(line.endswith("x") for line in screen(table))

    run(drive, fleet(5))


def test_a_marked_row_that_is_gone_is_marked_no_longer() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        await pilot.press("space")
        table.show(fleet(5)[1:], ())
        assert table.marked == set()
        assert table.order == ["n001", "n002", "n003", "n004"]
        await pilot.pause()
        assert ("marked", "n000") in app.received

    run(drive, fleet(5))


def test_filter_sort_and_counts() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        table.keep = lambda row: row.temp_c is not None and row.temp_c >= 3
        assert (table.order, table.counts) == (["n003", "n004"], (2, 5))
        table.show([*fleet(4), Row("n004", temp_c=0)], {"n004"})
        assert (table.order, table.counts) == (["n003"], (1, 5))
        table.keep = None
        table.sort_by("temp", descending=True)
        assert table.order == ["n003", "n002", "n001", "n000", "n004"]
        table.show([*fleet(4), Row("n004", temp_c=None)], {"n004"})
        assert table.order[-1] == "n004"
        table.sort_by("temp")
        assert table.order[-1] == "n004"
        assert "°C▲" in screen(table)[0]
        with pytest.raises(KeyError):
            table.sort_by("nothing")
        table.sort_by("")
        assert table.order == [f"n{at:03}" for at in range(5)]

    run(drive, fleet(5))


def test_columns_chosen_wide_and_moved() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        assert table.lines(60, 1) == ["  node   state     °C why"]
        table.wide = True
        assert table.lines(60, 1) == ["  node   state     °C driver  why"]
        assert screen(table)[0] == "  node   state     °C driver  why           "
        await pilot.resize_terminal(23, 8)
        await pilot.pause()
        seen = []
        for _ in range(5):
            seen.append(screen(table)[0])
            await pilot.press("l")
        assert [line.rstrip() for line in seen] == [
            "  node   state       >",
            "< node     °C        >",
            "< node   driver      >",
            "< node   why",
            "< node   why",
        ]
        await pilot.press("h", "h", "h", "h", "h")
        assert screen(table)[0].startswith("  node   state")
        table.columns_shown = ("why", "name", "unheard of")
        assert table.lines(40, 1)[0].split() == ["node", "why"]
        table.columns_shown = None
        assert "state" in screen(table)[0]

    run(drive, fleet(3))


def test_only_changed_lines_are_painted() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        rows = fleet(10_000)
        assert table.built <= 2 * table.size.height
        table.painted = table.built = 0
        table.show(rows, ())
        await pilot.pause()
        assert (table.painted, table.built) == (0, 0)

        rows[3], rows[7_000] = Row("n003", temp_c=77), Row("n7000", temp_c=77)
        table.show(rows, {"n003", "n7000"})
        await pilot.pause()
        assert (table.painted, table.built) == (1, 1)

        table.painted = table.built = 0
        await pilot.press("j")
        await pilot.pause()
        assert (table.painted, table.built) == (2, 2)

        table.painted = table.built = 0
        table.show(rows, {row.name for row in rows[:16]})
        await pilot.pause()
        assert (table.painted, table.built) == (0, 16), "they look as they did"

        table.painted = table.built = 0
        await pilot.press("G")
        await pilot.pause()
        assert table.painted <= 2 * table.size.height
        assert table.built <= table.size.height

    run(drive, fleet(10_000), size=(160, 50))


def test_the_scroll_bar_shows_the_position_and_follows_the_mouse() -> None:
    def thumb(table: Counted) -> list[int]:
        strips = table.render_lines(table.size.region)
        return [y for y, strip in enumerate(strips) if "reverse" in str(list(strip)[-1].style)]

    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        assert thumb(table) == [0]
        await pilot.press("pagedown", "pagedown")
        assert thumb(table) == [1], "it has left the top"
        await pilot.press("G")
        assert thumb(table) == [7]
        table.on_mouse_scroll_up()
        assert (thumb(table), screen(table)[-1][2:6]) == ([6], "n097")
        await pilot.click(table, (table.line_width, 0))
        assert (table.top, table.cursor) == (0, "n099"), "the bar moves no cursor"
        table.show(fleet(3))
        assert (thumb(table), table.top) == ([], 0)

    run(drive, fleet(100))


def test_a_theme_repaints_everything() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        before = Strip(table.segments(0))
        app.theme = "textual-light"
        await pilot.pause()
        table.built = 0
        after = Strip(table.segments(0))
        assert before.text == after.text
        assert next(iter(before)).style != next(iter(after)).style

    run(drive, fleet(5))


def test_keys_can_be_rebound() -> None:
    async def drive(app: TableApp, table: Counted, pilot: Pilot[None]) -> None:
        app.set_keymap({"table.down": "s"})
        await pilot.press("s")
        assert table.cursor == "n001"
        await pilot.press("j", "down")
        assert table.cursor == "n001"

    run(drive, fleet(5))
