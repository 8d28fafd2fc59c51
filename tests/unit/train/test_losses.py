"""What a rank reports about its loss, and what the controller makes of several ranks' reports."""

import math
import random

import pytest

from gridagent.wire.losses import LossWatch


def watched(losses, *, has_bad_weights=True, watch=None, first=0):
    watch = watch or LossWatch(lambda: has_bad_weights, lambda: "there")
    for step, loss in enumerate(losses, first):
        if loss is not None:
            watch.take(step, loss, float(step))
    return watch


def healthy(rng, count, noise=0.05):
    return [(2 + 8 * math.exp(-step / 30)) * rng.lognormvariate(0, noise) for step in range(count)]


@pytest.mark.parametrize("seed", range(20))
def test_noise_and_odd_batches_never_last(seed):
    rng, watch = random.Random(seed), watched([])
    for step, loss in enumerate(healthy(rng, 3000, rng.choice((0.001, 0.05, 0.5, 1.0)))):
        watch.take(step, rng.choices((loss, 50 * loss, math.nan), (400, 3, 1))[0], float(step))
        assert not (watch.bad_loss and watch.bad_loss.is_lasting)


@pytest.mark.parametrize("seed", range(20))
def test_a_jump_is_dated_exactly_also_when_it_is_repeated(seed):
    rng = random.Random(seed)
    losses, at = healthy(rng, 600), rng.randrange(300, 500)
    losses[at:] = [3 * loss for loss in losses[at:]]
    watch = watched(losses[: at + 19])
    assert (watch.bad_loss.step, watch.bad_loss.is_lasting) == (at, False)
    watch.go_back(back := at - rng.randrange(100))
    assert watch.bad_loss is None
    bad = watched(losses[back : at + 20], watch=watch, first=back).bad_loss
    assert (bad.step, bad.is_lasting, bad.is_nan) == (at, True, False)


@pytest.mark.parametrize("has_odd_batch", [True, False])
def test_a_slow_rise_is_dated_by_the_batch_that_began_it_or_else_roughly(has_odd_batch):
    losses = healthy(random.Random(1), 380)
    losses[300:] = [loss * (2.2 - 1.2 * 0.93**step) for step, loss in enumerate(losses[300:])]
    if has_odd_batch:
        losses[300] = 1e6
    bad = watched(losses).bad_loss
    assert bad.is_lasting
    assert bad.good_step < 300 <= bad.step
    assert (bad.step == 300, bad.is_slow) == (has_odd_batch, not has_odd_batch)


def test_nan_lasts_at_once_only_if_it_has_reached_the_weights():
    assert watched([1.0, *[math.nan] * 3]).bad_loss.is_lasting
    assert not watched([1.0, *[math.inf] * 19], has_bad_weights=False).bad_loss.is_lasting
    assert watched([1.0, *[math.inf] * 20], has_bad_weights=False).bad_loss.is_lasting
    assert watched([math.nan] * 30).bad_loss is None, "there is nothing to go back to"
    rarely = watched([1.0, *[None] * 9, math.nan]).bad_loss
    assert (rarely.good_step, rarely.step) == (0, 10)


def test_a_loss_that_stays_high_becomes_the_usual_one():
    losses = healthy(random.Random(1), 600)
    assert watched([*losses[:300], *(3 * loss for loss in losses[300:])]).bad_loss is None
