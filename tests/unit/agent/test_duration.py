"""Durations as people type them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common.duration import parse_s


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("90s", 90), ("1.5h", 5400), ("1h30m", 5400), (" 1 h 30 min ", 5400), ("1H30M", 5400),
     ("2 days", 172_800), ("500ms", 0.5), ("2w", 1_209_600), ("00:30:00", 1800), ("72:00:00", 259_200),
     ("1-12:00:00", 129_600), ("1-12", 129_600), ("0-00:30", 1800)],
)  # fmt: skip
def test_forms(text: str, seconds: float) -> None:
    assert parse_s(text) == seconds


@given(st.integers(0, 999), st.integers(0, 23), st.integers(0, 59), st.integers(0, 59))
def test_all_forms_agree(days: int, hours: int, minutes: int, seconds: int) -> None:
    total_s = ((days * 24 + hours) * 60 + minutes) * 60 + seconds
    assert parse_s(f"{days}d{hours}h{minutes}m{seconds}s") == total_s
    assert parse_s(f"{days}-{hours:02}:{minutes:02}:{seconds:02}") == total_s
    assert parse_s(f"{days * 24 + hours}:{minutes:02}:{seconds:02}") == total_s


@pytest.mark.parametrize(
    "text",
    ["", "90", "h", "-5m", "1h30", "30m1h", "1m1m", "1M", "1y", "00:61:00", "1-24", "nan", "\u0661s", "1h!"],
)
def test_anything_else_is_refused_with_examples(text: str) -> None:
    with pytest.raises(ValueError, match=r"invalid duration.*1h30m"):
        parse_s(text)


def test_two_numbers_are_not_guessed_and_one_needs_a_known_unit() -> None:
    with pytest.raises(ValueError, match="write 1h30m or 1m30s"):
        parse_s("01:30")
    assert (parse_s("90", "m"), parse_s("90s", "m")) == (5400, 90)
