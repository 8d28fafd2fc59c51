"""Wrapping with a hanging indent."""

from hypothesis import given
from hypothesis import strategies as st

from gridctl.tui.widgets.text import hanging, table


@given(st.text("ab ", max_size=30), st.text("abc -", max_size=200), st.integers(1, 120))
def test_every_letter_is_kept_in_order_and_lines_fit_where_words_can_be_broken(
    head: str, text: str, room: int
) -> None:
    lines = hanging(head, text, room)
    assert "".join(lines).replace(" ", "") == (head + text).replace(" ", "")
    assert all(len(line) <= max(room, len(head) + 1) for line in lines)


def test_examples() -> None:
    assert hanging("a long head", "  ab", 2) == ["a long heada", " b"]
    assert hanging("now: ", "a pause of two steps", 22) == ["now: a pause of two", "     steps"]
    assert table([("a", "x"), ("", "y"), ("b", "")], 80) == ["a:         x", "           y"]
