"""The matrix cases of a turn: chosen by its number alone, and within the budget."""

from random import Random

import pytest

from support.ci.rotation import TURNS, draw, is_due

CASES = [f"tests/real/launch/test_{number % 7}.py::test_it[{number} a]" for number in range(60)]


@pytest.mark.parametrize("first", [0, 3, 1234])
def test_each_rotating_case_is_due_once_in_five_turns(first):
    for case in CASES:
        assert sum(is_due(case, turn) for turn in range(first, first + TURNS)) == 1


@pytest.mark.parametrize("turn", range(20))
def test_the_drawn_cases_fill_the_budget_whatever_their_order(turn):
    rng = Random(turn)
    durations = {case: 1 + int(rng.expovariate(1 / 60)) for case in CASES}
    drawn = draw(CASES, durations, turn, 200)
    left_s = 200 - sum(durations[case] for case in drawn)
    assert 0 <= left_s < min(durations[case] for case in CASES if case not in drawn)
    assert draw(rng.sample(CASES, len(CASES)), durations, turn, 200) == drawn


def test_turns_come_to_every_case_that_ci_can_run():
    durations = dict.fromkeys(CASES, 20) | {
        "tests/real/train/test_torchtitan.py::test_swap": 1,
        "tests/real/train/test_checkpoint_faults.py::test_bucket[ceph]": 1,
        "tests/real/train/test_night.py::test_long": 101,
    }
    cases = [*durations, "tests/real/train/test_night.py::test_that_has_never_passed"]
    assert {case for turn in range(200) for case in draw(cases, durations, turn, 100)} == set(CASES)
