"""Only a spike of one node's ranks alone is a reason to test a GPU."""

import random

import pytest

from gridctl.detect.job.rank_spikes import RankSpikes


def suspects(odd_losses, seed=0):
    """Ranks 0 and 1 share a node."""
    spikes, chance = RankSpikes(), random.Random(seed)
    for step in range(300):
        for rank, node in enumerate("aabc"):
            loss = odd_losses.get((step, rank), chance.gauss(3 - step / 300, 0.2))
            spikes.feed(step, node, {"job": "lm", "rank": rank, "step": step, "loss": loss})
    return [rank for _, rank, _ in spikes.take(1000)]


@pytest.mark.parametrize("seed", range(10))
def test_ordinary_losses_have_none(seed):
    assert suspects({}, seed) == []


@pytest.mark.parametrize("odd", [9.0, None])
def test_one_nodes_spike_names_its_rank_and_the_whole_jobs_does_not(odd):
    assert suspects({(50, 2): odd}) == [2]
    assert suspects({(50, 0): odd, (50, 1): odd}) == [0]
    assert suspects({(50, rank): odd for rank in range(4)}) == []
