"""When gridctl follows a script's save with one of its own."""

import random

import pytest

from gridagent.train.rank.own_saves import OwnSaves


def test_the_boundary_after_a_regular_save_is_known_beforehand() -> None:
    saves = OwnSaves()
    assert saves.boundary_after_next(5) is None
    saves.note(20, 0.1)
    saves.note(20, 0.2)  # the last model, and then the best
    assert [saves.boundary_after_next(step) for step in (21, 40, 41)] == [41, 41, None]


@pytest.mark.parametrize("seed", range(30))
def test_cheap_ones_follow_every_save_and_dear_ones_cost_about_what_the_scripts_do(seed) -> None:
    chance = random.Random(seed)
    every_s, pause_s, cost_s = (10 ** chance.uniform(low, low + 3) for low in (0, -2, -2))
    saves = OwnSaves()
    followed = 0
    for step in range(1, 201):
        saves.note(step, pause_s)
        if saves.is_due(cost_s, step * every_s):
            saves.note_caught_up(step * every_s)
            followed += 1
            assert not saves.is_due(0.0, step * every_s)
    assert (followed - 1) * cost_s <= 200 * (pause_s + 0.01 * every_s + 0.25)
    assert followed == 200 or cost_s > max(pause_s, 0.1)
