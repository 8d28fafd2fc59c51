"""Marks that divide the cases and the examples of a test between CI and `make matrix`."""

from typing import Any

import pytest
from hypothesis import settings


def in_full(*cases: Any) -> list[Any]:
    """Cases of `make matrix` only."""
    return [
        pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.matrix)
        for case in cases
    ]


def first_in_ci(first: Any, *others: Any) -> list[Any]:
    """CI runs the first case, and `make matrix` the others."""
    return [first, *in_full(*others)]


def first_tuple_in_ci(first: tuple[Any, ...], *others: tuple[Any, ...]) -> list[Any]:
    """Like `first_in_ci`, for a single argument whose values are tuples."""
    return first_in_ci(first, *((other,) for other in others))


def in_rotation(*cases: Any) -> list[Any]:
    """Cases of which `make matrix` runs a fifth at each commit."""
    return [
        pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.rotating)
        for case in cases
    ]


def fewer_examples(test: Any) -> Any:
    """Give a property test whose examples are costly a quarter of the profile's number."""
    return settings(max_examples=settings.default.max_examples // 4)(test)
