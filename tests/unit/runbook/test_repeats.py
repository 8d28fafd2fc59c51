"""Steps that were computed twice prove a rollback, or show that it was not exact."""

import math
import random

import pytest
from msgspec.structs import replace

from gridagent.wire import StepEntry
from gridctl.runbook.engine.repeats import compare


def steps(first, stop, factor=1.0):
    return [StepEntry(step, 0.0, 0.1, factor * (2 + math.sin(step)), 1.0) for step in range(first, stop)]


def verdict(after, earlier=None, *, may_vary=False):
    found = compare(earlier or {0: steps(0, 29), 1: steps(0, 29)}, after, may_vary=may_vary)
    return found and (found.verdict, found.text)


def test_equal_steps_are_a_proof_and_new_ones_are_none():
    assert verdict({0: steps(26, 31), 1: steps(26, 31)}) == ("identical", "proved for 3 repeated steps")
    assert verdict({0: steps(29, 34), 1: steps(29, 34)}) is None


@pytest.mark.parametrize("seed", range(20))
def test_one_changed_bit_is_never_identical(seed):
    chance, after = random.Random(seed), {0: steps(20, 25), 1: steps(20, 25)}
    rank, at, name = chance.randrange(2), chance.randrange(5), chance.choice(["loss", "grad_norm"])
    after[rank][at] = replace(after[rank][at], **{name: math.nextafter(getattr(after[rank][at], name), 9)})
    assert verdict(after, may_vary=chance.random() < 0.5)[0] == "noise"


def test_only_a_job_that_may_vary_has_more_noise_than_rounding():
    slightly, grossly = ({0: steps(20, 25), 1: steps(20, 25, factor)} for factor in (1.0005, 1.05))
    assert verdict(slightly, may_vary=True)[0] == "noise"
    assert verdict(slightly)[0] == verdict(grossly, may_vary=True)[0] == "differs"
    assert verdict(grossly)[1].startswith("in the repeated step 20, rank 1's loss is")


def test_a_rank_without_figures_is_not_checked():
    silent = [replace(entry, loss=None, grad_norm=None) for entry in steps(20, 25)]
    assert verdict({0: steps(20, 25), 1: silent})[0] == verdict({0: silent, 1: silent})[0] == "not-checked"


@pytest.mark.parametrize("equal_steps", range(1, 5))
def test_equal_steps_before_a_nan_are_no_proof(equal_steps):
    broken = [replace(entry, loss=None, grad_norm=None) for entry in steps(20 + equal_steps, 25)]
    after = [*steps(20, 20 + equal_steps), *broken]
    assert verdict({0: after, 1: after})[0] == "not-checked"


def test_steps_of_an_abandoned_history_are_not_compared():
    earlier = {0: [*steps(0, 40, factor=3.0), *steps(30, 36)]}
    assert verdict({0: steps(28, 33)}, earlier) == ("identical", "proved for 3 repeated steps")


def test_equal_losses_with_a_gradient_norm_that_has_become_nan_are_no_proof():
    after = [replace(entry, grad_norm=None) for entry in steps(20, 25)]
    assert verdict({0: after, 1: after})[0] == "not-checked"
