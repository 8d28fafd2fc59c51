"""Batches of tabular data hold more than tensors."""

import numpy as np
import pytest

from gridagent.train.loaders.batch import Sample


@pytest.mark.parametrize(
    "make",
    [
        lambda number: np.array([number], dtype="datetime64[D]"),
        lambda number: np.zeros((0, number)),
        lambda number: np.array(["name", number], dtype=object),
    ],
    ids=["dates", "empty", "objects"],
)
def test_they_are_compared_by_content(make) -> None:
    assert Sample({"x": make(1)}).digest == Sample({"x": make(1)}).digest != Sample({"x": make(2)}).digest
