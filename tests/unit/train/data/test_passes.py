"""Passes that a script leaves early: what an absent rank's loader follows."""

import random

import pytest
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import CONTEXT
from gridagent.train.data.feeds import Feeds
from gridagent.train.data.passes import Passes
from gridagent.train.rank.inventory import RankState
from gridagent.train.step.shrink import _Reader


def new_loader() -> DataLoader:
    return DataLoader(range(22), 2, sampler=DistributedSampler(range(22), 2, 0), collate_fn=list)


def passes_over(loader: DataLoader) -> Passes:
    state = RankState({"loader": loader})
    return Passes(state, Feeds(state, CONTEXT.registry))


@pytest.mark.parametrize("seed", range(10))
def test_a_second_loader_follows_any_breaks_and_skips(seed: int) -> None:
    chance, loader = random.Random(seed).random, new_loader()
    passes, reader = passes_over(loader), _Reader(new_loader(), CONTEXT.registry)
    for epoch in range(12):
        loader.sampler.set_epoch(epoch)
        feed = passes.open(loader)
        for batch in iter(lambda feed=feed: passes.next(feed, in_attempt=False), None):
            if chance() < 0.7:
                passes.trail.attempted()
                for _ in range(2):  # a script may go through a batch's shares twice
                    assert reader.follow(passes.trail.follow(), loader) == batch
                if chance() < 0.5:
                    passes.trail.clear()
            if chance() < 0.2:
                break
        passes.close(feed)
