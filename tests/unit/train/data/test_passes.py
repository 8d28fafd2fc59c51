"""Passes that a script leaves early: what an absent rank's loader follows, and what a repeat returns to."""

import random

import pytest
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import CONTEXT
from gridagent.train.data.feeds import Feeds
from gridagent.train.data.loops import Loops
from gridagent.train.data.passes import Passes
from gridagent.train.rank.inventory import RankState
from gridagent.train.step.shrink import _Reader


def new_loader() -> DataLoader:
    return DataLoader(range(22), 2, sampler=DistributedSampler(range(22), 2, 0), collate_fn=list)


def passes_over(loader: DataLoader, reasons: list[str]) -> Passes:
    state = RankState({"loader": loader})
    return Passes(state, Feeds(state, CONTEXT.registry), Loops(), reasons.append)


@pytest.mark.parametrize("seed", range(10))
def test_a_second_loader_follows_any_breaks_and_skips(seed: int) -> None:
    chance, loader = random.Random(seed).random, new_loader()
    passes, reader = passes_over(loader, []), _Reader(new_loader(), CONTEXT.registry)
    for epoch in range(12):
        loader.sampler.set_epoch(epoch)
        feed = passes.open(loader, between_steps=True)
        for batch in iter(lambda feed=feed: passes.next(feed, in_attempt=False), None):
            if chance() < 0.7:
                passes.trail.attempted()
                for _ in range(2):  # a script may go through a batch's shares twice
                    assert reader.follow(passes.trail.follow(), loader) == batch
                if chance() < 0.5:
                    passes.at_boundary()
            if chance() < 0.2:
                break
        passes.close(feed)


@pytest.mark.parametrize("epoch_again", [1, 2])
def test_a_pass_that_is_left_after_an_abort_continues_unless_the_loader_changed(epoch_again: int) -> None:
    loader, reasons = new_loader(), []
    passes = passes_over(loader, reasons)
    for epoch in range(2):
        loader.sampler.set_epoch(epoch)
        feed = passes.open(loader, between_steps=True)
        passes.next(feed, in_attempt=False)
        (passes.keep if epoch else passes.at_boundary)()
        passes.close(feed)
    second = list(loader)[1]
    loader.sampler.set_epoch(epoch_again)
    feed = passes.open(loader, between_steps=True)
    passes.release()
    assert bool(reasons) == (epoch_again != 1)
    assert passes.next(feed, in_attempt=False) == second
