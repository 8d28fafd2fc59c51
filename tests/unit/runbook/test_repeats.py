"""Steps that were computed twice prove a rollback, or show that it was not exact."""

import math
import random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gridagent.wire import StepEntry
from gridctl.control.fleet.polling.step_cache import LONG_STEPS_MAX, StepLog
from gridctl.runbook.engine.repeats import Comparison, compare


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
    assert verdict({0: steps(30, 36)}, earlier) == ("identical", "proved for 6 repeated steps")
    assert verdict({0: steps(28, 36)}, earlier)[1].startswith("equal in 6 of 8 repeated steps")


def test_equal_losses_with_a_gradient_norm_that_has_become_nan_are_no_proof():
    after = [replace(entry, grad_norm=None) for entry in steps(20, 25)]
    assert verdict({0: after, 1: after})[0] == "not-checked"


def test_steps_are_proved_only_once_all_are_compared():
    found = compare({0: steps(0, 100)}, {0: steps(20, 25)}, may_vary=False)
    assert (found.verdict, found.is_open) == ("partly", True)
    assert found.text.startswith("equal in 5 of 80 repeated steps")
    forgotten = compare({0: steps(60, 100)}, {0: steps(20, 100)}, may_vary=False)
    assert (forgotten.verdict, forgotten.is_open) == ("partly", False)
    assert "40 of 80" in forgotten.text


@pytest.mark.parametrize("seed", range(20))
def test_a_difference_in_any_step_is_found_as_soon_as_it_arrives(seed):
    chance = random.Random(seed)
    bad_rank, bad_step = chance.randrange(3), chance.randrange(20, 200)
    comparison = Comparison(dict.fromkeys(range(3), steps(0, 200)), 20, may_vary=chance.random() < 0.5)
    while comparison.next_steps[bad_rank] <= bad_step:
        assert comparison.result().verdict not in ("identical", "differs")
        rank = chance.randrange(3)
        first = comparison.next_steps[rank]
        batch = range(first, first + chance.randrange(1, 9))
        factors = {step: 1.1 if (rank, step) == (bad_rank, bad_step) else 1.0 for step in batch}
        comparison.take({rank: [steps(step, step + 1, factor)[0] for step, factor in factors.items()]})
    assert comparison.result().text.startswith(f"in the repeated step {bad_step}, rank {bad_rank}'s")


@pytest.mark.parametrize("seed", range(20))
def test_noise_that_grows_is_no_difference_in_a_job_that_may_vary(seed):
    chance = random.Random(seed)
    rate = chance.uniform(1.1, 3.0)
    noise = [min(0.9, 1e-7 * rate**at) * chance.uniform(-1, 1) for at in range(300)]
    after = {0: [steps(step, step + 1, 1 + noise[step])[0] for step in range(300)]}
    word, text = verdict(after, {0: steps(0, 300)}, may_vary=True)
    assert (word, "of 300 repeated steps; later ones drift" in text) == ("noise", True)
    assert verdict(after, {0: steps(0, 300)})[0] == "differs"


def test_a_comparison_outlasts_the_steps_that_the_log_drops():
    log, count = StepLog(), LONG_STEPS_MAX - 1

    def feed(entries, t_unix_s):
        for one in entries:
            values = {"job": "j", "rank": 0, "step": one.step, "loss": one.loss}
            log.feed(SimpleNamespace(kind="progress", t_unix_s=t_unix_s, v=values))

    feed(steps(0, count), 1.0)
    feed(steps(0, 1), 3.0)
    assert log.first_after_going_back("j", 0, 2.0).step == 0
    comparison = Comparison({0: log.onward("j", 0, 0, (0.0, 3.0))}, 0, may_vary=False)
    feed(steps(1, count), 4.0)
    comparison.take({0: log.onward("j", 0, 0, (3.0, math.inf))})
    assert comparison.result().text == f"proved for {count} repeated steps"
