"""Fitting untrusted text into a number of cells: any text, any width."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from gridctl.tui.widgets.text import MARKS, fitted
from support.console.hostile_text import HOSTILE


@given(
    st.text() | st.sampled_from(HOSTILE), st.integers(-1, 40), st.booleans(), st.sampled_from(["…", ">", ""])
)
def test_the_result_has_the_exact_width_and_is_printable(
    text: str, width: int, right: bool, cut: str
) -> None:
    shown = fitted(text, width, right=right, ellipsis=cut)
    assert cell_len(shown) == max(0, width)
    assert shown.isprintable()
    assert len(shown) <= (MARKS + 1) * max(0, width)


@given(st.text(st.characters(max_codepoint=126, min_codepoint=32), max_size=20), st.integers(20, 30))
def test_text_that_fits_is_not_truncated(text: str, width: int) -> None:
    assert fitted(text, width) == text.ljust(width)
    assert fitted(text, width, right=True) == text.rjust(width)


@pytest.mark.parametrize(
    ("text", "width", "shown"),
    [
        ("abcdef", 4, "abc…"),
        ("abcdef", 1, "…"),
        ("漢字漢", 4, "漢… "),
        ("漢字", 4, "漢字"),
        ("e\u0301" * 4, 4, "e\u0301" * 4),
        ("e\u0301" * 5, 4, "e\u0301" * 3 + "…"),
        ("\u0301x", 2, "x "),
        ("a\nb", 6, "a\\x0ab"),
    ],
)
def test_truncation_counts_cells(text: str, width: int, shown: str) -> None:
    assert fitted(text, width) == shown


class Counting(str):
    """A string that counts how much of it was read."""

    read = 0

    def __getitem__(self, at: object) -> str:
        part = super().__getitem__(at)  # type: ignore[index]
        Counting.read += len(part)
        return part

    def __iter__(self) -> object:  # type: ignore[override]
        raise AssertionError("the whole text was read")


def test_a_long_text_is_read_only_as_far_as_it_shows() -> None:
    fitted(Counting("漢" * 1_000_000), 10)
    assert Counting.read <= 40
