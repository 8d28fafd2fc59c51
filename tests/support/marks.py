"""Marks for cases of parametrised tests."""

from typing import Any

import pytest


def in_full(*cases: Any) -> list[Any]:
    """Cases of `make matrix` only."""
    return [
        pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.matrix)
        for case in cases
    ]
