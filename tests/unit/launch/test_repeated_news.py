"""A node with a log of its own repeats each of the leader's lines once."""

import random

import pytest

from gridctl.launch.membership import added_lines


def test_a_line_that_is_said_again_is_news() -> None:
    assert added_lines(["stalled", "over", "slow"], ["stalled", "over", "slow", "over"]) == ["over"]


def test_all_lines_of_another_leader_are_news() -> None:
    assert added_lines(["stalled", "over"], ["lost", "recovered"]) == ["lost", "recovered"]


@pytest.mark.parametrize("seed", range(20))
def test_a_reader_that_keeps_up_gets_each_line_once(seed) -> None:
    chance = random.Random(seed)
    said = [line for number in range(30) for line in (f"warning {number}", "over")]
    read, before, count = [], [], 0
    while count < len(said):
        count += chance.randint(0, 3)
        now = said[:count][-4:]
        read += added_lines(before, now)
        before = now
    assert read == said
