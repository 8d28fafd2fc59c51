"""Sparklines and plots fit their size and show their values, for any input."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from gridctl.tui.widgets.plotting import area, plot, sparkline, stretched

FIGURES = st.lists(st.one_of(st.none(), st.floats()), max_size=60)
SPANS = st.one_of(st.none(), st.tuples(st.floats(allow_nan=False), st.floats(allow_nan=False)))
POINTS = st.lists(st.tuples(st.floats(), st.one_of(st.none(), st.floats())), max_size=60)


@given(FIGURES, st.integers(-2, 70), SPANS, st.booleans())
def test_a_sparkline_is_as_wide_as_asked_for(
    values: list[float | None], width: int, span: tuple[float, float] | None, ascii_only: bool
) -> None:
    line = sparkline(values, width, span, ascii=ascii_only)
    assert cell_len(line) == len(line) == max(0, width)
    assert not ascii_only or line.isascii()


@given(POINTS, st.integers(-2, 90), st.integers(-2, 12), st.booleans())
def test_a_plot_fits(
    points: list[tuple[float, float | None]], width: int, height: int, ascii_only: bool
) -> None:
    lines = plot(points, width, height, ascii=ascii_only)
    assert len(lines) == (max(0, height) if width > 0 else 0)
    assert all(cell_len(line) <= width for line in lines)
    assert not ascii_only or all(map(str.isascii, lines))


@pytest.mark.parametrize(
    ("values", "width", "line"),
    [
        ([0.0, 1, 2, 3, 4, 5, 6, 7], 8, "01234567"),
        ([0.0, 7], 4, "  07"),
        ([0.0, 0, 7, 0], 2, "07"),
        ([0.0, None, 7], 3, "0 7"),
        ([0.0, math.nan, math.inf, 7], 4, "0!!7"),
        ([5.0, 5], 2, "33"),
        ([None, None], 3, "   "),
        ([], 2, "  "),
        ([-1.7e308, 1.7e308], 2, "07"),
    ],
)
def test_levels(values: list[float | None], width: int, line: str) -> None:
    assert sparkline(values, width, ascii=True) == line


def test_values_outside_the_span_are_clamped() -> None:
    assert sparkline([-5, 50, 500], 3, (0.0, 100.0), ascii=True) == "047"


def test_a_plot_labels_its_extremes_and_marks_nan() -> None:
    points = [(0.0, 4.0), (1.0, 3.0), (2.0, math.nan), (3.0, None), (4.0, 2.0), (5.0, 1.0)]
    assert plot(points, 13, 5, ascii=True) == [
        "4 **",
        "    *",
        "          **",
        "1           *",
        "  ----!------",
    ]


def test_a_gap_is_not_drawn_over() -> None:
    whole = plot([(0.0, 1.0), (1.0, 1.0), (2.0, 1.0)], 22, 2, ascii=True)
    broken = plot([(0.0, 1.0), (1.0, None), (2.0, 1.0)], 22, 2, ascii=True)
    assert whole[0].count("*") == 20
    assert broken[0].count("*") == 2


def test_dots_of_a_cell() -> None:
    assert plot([(0.0, 0.0), (1.0, 3.0)], 1, 2) == ["\u285c", "─"]


@given(st.lists(st.none() | st.floats(0, 100), max_size=130), st.integers(1, 70), st.integers(1, 9))
def test_an_area_keeps_the_peak_and_tells_zero_from_unknown(values: list, width: int, height: int) -> None:
    columns = stretched(values, width)
    assert max(filter(None, columns), default=0) == max(filter(None, values), default=0)
    lines = area(columns, height, 100)
    assert list(map(cell_len, lines)) == [width] * height
    assert [cell == " " for cell in lines[-1]] == [value is None for value in columns]
