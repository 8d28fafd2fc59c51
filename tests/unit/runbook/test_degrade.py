"""Rebalancing micro-batches away from a slow rank, and the burn-in load with known results."""

import itertools

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gridagent.node.ops import burn_in
from gridagent.wire import Portions
from gridctl.runbook.degrade import lost_share, rebalanced


@given(st.integers(2, 4), st.integers(0, 8), st.floats(0.05, 1.0), st.data())
def test_no_other_shares_make_a_shorter_step(
    ranks: int, more: int, speed: float, data: st.DataObject
) -> None:
    total, slow = ranks + more, data.draw(st.integers(0, ranks - 1))
    counts = rebalanced(Portions.even(total, ranks).counts, slow, speed)
    every = (split for split in itertools.product(range(1, more + 2), repeat=ranks) if sum(split) == total)
    assert (sum(counts), min(counts) >= 1) == (total, True)
    assert lost_share(counts, slow, speed) == pytest.approx(min(lost_share(c, slow, speed) for c in every))


def test_worked_example_and_a_second_slow_rank() -> None:
    assert rebalanced([8, 8, 8, 8], 1, 0.5) == [9, 5, 9, 9]
    assert lost_share([8, 8, 8, 8], 1, 0.5) == 0.5
    assert rebalanced([10, 4, 9, 9], 2, 0.5)[1] == 4


def test_the_load_finds_one_wrong_number() -> None:
    left, right = torch.randint(-8, 9, (2, 64, 64))
    product = left.float() @ right.float()
    assert burn_in.is_product(left, right, product)
    for wrong in (1.0, 0.25, float("nan")):
        corrupted = product.clone()
        corrupted[7, 9] += wrong
        assert not burn_in.is_product(left, right, corrupted)
    assert "of 99 GPUs" in burn_in.main(0.0, 99)
