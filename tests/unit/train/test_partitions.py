"""Flat partitions of one number of ranks fill those of another, compared with cutting whole lists."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridagent.train.state.partitions import overlaps, split_each, split_joined


def padded(values: list, multiple: int) -> list:
    return values + [None] * (-len(values) % multiple)


def share(values: list, rank: int, ranks: int) -> list:
    size = len(values) // ranks
    return values[rank * size : (rank + 1) * size]


def stage_3(parameters: list[list], rank: int, ranks: int):
    values = [value for one in parameters for value in share(padded(one, ranks), rank, ranks)]
    return split_each(list(map(len, parameters)), rank, ranks), values


def stage_2(parameters: list[list], rank: int, ranks: int):
    order = [index for first in range(ranks) for index in range(first, len(parameters), ranks)]
    joined = []
    for index in order:
        joined = padded(joined, 4) + parameters[index]
    sizes = [(index, len(parameters[index])) for index in order]
    partition = split_joined(sizes, rank, ranks, alignment=2, parameter_alignment=4)
    return partition, share(padded(joined, 2 * ranks), rank, ranks)


@pytest.mark.parametrize("stage", [stage_2, stage_3])
@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.lists(st.integers(1, 30), min_size=1, max_size=6), st.integers(1, 7), st.integers(1, 7))
def test_every_element_arrives_in_its_place(stage, sizes, before, after) -> None:
    parameters = [[(index, at) for at in range(size)] for index, size in enumerate(sizes)]
    saved = [stage(parameters, rank, before) for rank in range(before)]
    for rank in range(after):
        target, expected = stage(parameters, rank, after)
        filled = [None] * target.size
        for source, values in saved:
            for source_offset, offset, count in overlaps(source, target):
                filled[offset : offset + count] = values[source_offset : source_offset + count]
        assert filled == expected
