"""Snapshots and checkpoints between real agents in network namespaces."""

import pytest

from support.fleets.links import run_apart, run_apart_as_root

TRIALS = "support.fleets.lane_trials"


def test_packets_carry_their_marks_and_a_checkpoint_leaves_a_lane_that_nothing_serves() -> None:
    run_apart(TRIALS, "2", "marks", "starved")


@pytest.mark.rotating
@pytest.mark.parametrize("trial", ["lost_link", "lost_second_link"])
def test_transfers_survive_a_silently_lost_link_and_the_journal_says_so(trial: str) -> None:
    run_apart(TRIALS, "2", trial)


@pytest.mark.rotating
def test_copies_back_off_on_each_sign_except_in_an_emergency() -> None:
    run_apart(TRIALS, "1", "slow_steps", "congested", "starved", "emergency")


@pytest.mark.rotating
def test_copies_back_off_when_their_packets_get_ecn_marks() -> None:
    run_apart_as_root(TRIALS, "1", "ecn")
