"""An advised interval follows a lasting change of the costs, but not their noise."""

import random

import pytest

from gridagent.wire import Cadence, Schedule
from gridctl.runbook.retuning import Retuning


def follow(retuning: Retuning, steps: int, advice: list[int]) -> list[int]:
    """Return the interval after each review."""
    intervals = []
    for advised in advice:
        is_good_enough = 0.8 <= steps / advised <= 1.25
        if retuning.admits(Cadence(steps), None if is_good_enough else Cadence(advised)):
            steps = advised
        intervals.append(steps)
    return intervals


def settled() -> Retuning:
    retuning = Retuning()
    follow(retuning, 10, ([20] * 10 + [10] * 10) * 10)
    return retuning


def test_the_first_advice_is_followed_at_once() -> None:
    assert follow(Retuning(), 10, [20, 6, 12]) == [20, 6, 12]


@pytest.mark.parametrize("seed", range(20))
def test_a_day_of_noise_changes_the_interval_only_a_few_times(seed) -> None:
    chance = random.Random(seed)
    intervals = follow(Retuning(), 12, [chance.randint(6, 24) for _ in range(24 * 60)])
    changes = sum(map(int.__ne__, intervals, intervals[1:]))
    assert changes < 30


@pytest.mark.parametrize("lasting", [3, 100])
def test_a_lasting_change_is_followed_within_ten_reviews(lasting) -> None:
    assert follow(settled(), 10, [lasting] * 10) == [10] * 9 + [lasting]


@pytest.mark.parametrize(
    ("now", "advised"),
    [
        (None, Cadence(10)),
        (None, Schedule(every_s=30.0)),
        (Cadence(10), Cadence(20, slot_share=0.006)),
        (Schedule(every_steps=10), Schedule(every_s=30.0)),
    ],
)
def test_what_is_missing_or_of_another_manner_never_waits(now, advised) -> None:
    assert settled().admits(now, advised)


def test_the_interval_of_checkpoints_waits_too() -> None:
    assert not settled().admits(Schedule(every_steps=5, every_s=30.0), Schedule(every_s=60.0))
