"""Rotating through the nodes of a fleet that is too large to cover in one second."""

from hypothesis import given
from hypothesis import strategies as st

from gridctl.control.api.live import _rotating_slice


@given(count=st.integers(0, 40), most=st.integers(1, 12), first=st.integers(0, 100))
def test_everybody_has_a_turn_before_anybody_has_the_next(count: int, most: int, first: int) -> None:
    names = [f"n{at}" for at in range(count)]
    turns = [_rotating_slice(names, most, first + at) for at in range(-(-count // most))]
    assert set().union(*turns) == set(names)
    assert all(len(turn) == min(most, count) for turn in turns)
