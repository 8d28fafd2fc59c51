"""Sending only the differences gives the same screen (in pyte) as sending everything."""

from typing import Any

import pyte
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from rich.segment import Segment
from rich.style import Style
from textual.strip import Strip

from gridctl.tui.terminal.screen_diff import ScreenDiff

WIDTH, HEIGHT = 12, 2
CONSOLE = Console(color_system="truecolor")
RED, BOLD = Style(color="#ff0000"), Style(bold=True, bgcolor="#0000ff")
TEXTS = st.lists(st.sampled_from(["a", "b", " ", "▁", "界", "e\u0301"]), max_size=3).map("".join)
LINES = st.lists(st.builds(Segment, TEXTS, st.sampled_from([None, RED, BOLD]), st.none()), max_size=5).map(
    lambda segments: Strip(segments).adjust_cell_length(WIDTH)
)


def shown(sent: str) -> list[list[Any]]:
    screen = pyte.Screen(WIDTH + 1, HEIGHT)
    pyte.Stream(screen).feed(sent)
    return [[screen.buffer[y][x] for x in range(WIDTH)] for y in range(HEIGHT)]


@given(st.lists(st.dictionaries(st.integers(0, HEIGHT - 1), LINES), max_size=6))
def test_diffs_match_sending_everything(frames: list[dict[int, Strip]]) -> None:
    diff, little, everything = ScreenDiff(), "", ""
    for frame in frames:
        little += diff.send([(y, 0, strip) for y, strip in frame.items()], CONSOLE)
        everything += "".join(f"\x1b[{y + 1};1H{strip.render(CONSOLE)}" for y, strip in frame.items())
        assert shown(little) == shown(everything)


@given(st.lists(LINES, min_size=1, max_size=3), st.data())
def test_partial_lines_can_be_overwritten_repeatedly(lines: list[Strip], data: st.DataObject) -> None:
    """This happens when a dialog covers a table and closes again."""
    plain = [line for line in lines if line.text.isascii()] or [Strip.blank(WIDTH)]
    pieces = st.tuples(st.sampled_from(plain), st.integers(0, WIDTH - 1), st.integers(1, WIDTH))
    diff, little, everything = ScreenDiff(), "", ""
    for line, x, cells in data.draw(st.lists(pieces, max_size=8)):
        strip = line.crop(0, min(cells, WIDTH - x))  # the same object for the same cells
        little += diff.send([(0, x, strip)], CONSOLE)
        everything += f"\x1b[1;{x + 1}H{strip.render(CONSOLE)}"
        assert shown(little) == shown(everything)


def test_unchanged_cells_are_not_resent_until_forget() -> None:
    def line(first: str, last: str) -> str:
        return diff.send([(0, 0, Strip([Segment(first, RED), Segment("node"), Segment(last, RED)]))], CONSOLE)

    diff = ScreenDiff()
    assert "node" in line("1", "2")
    assert line("1", "2") == ""
    assert line("3", "4") == "\x1b[38;2;255;0;0m\x1b[1;1H3\x1b[1;6H4\x1b[0m"
    diff.forget()
    assert "node" in line("3", "4")


def test_a_name_that_the_terminal_draws_wider_does_not_shift_other_text() -> None:
    diff, sent = ScreenDiff(), ""
    for name in ("n1", "👍🏽", "n2"):  # two cells by Rich, four by most terminals
        strip = Strip([Segment(name), Segment(" faulty", RED)])
        sent += diff.send([(0, 0, strip)], CONSOLE).replace("👍🏽", "wwww")
        assert "".join(cell.data for cell in shown(sent)[0])[2:9] == " faulty"
