"""A rank reports the mode of recovery that it can follow, and why it is not a better one."""

import pytest

from gridagent.train.step.mode import ModeChoice, choose_mode
from gridagent.wire import Protection
from gridagent.wire.protection import RecoveryMode, mode_of, mode_phrase


@pytest.mark.parametrize("why_no_slots", ["", "no memory"])
@pytest.mark.parametrize("has_snapshots", [False, True])
def test_a_rank_that_cannot_wait_restarts_and_says_why(why_no_slots, has_snapshots) -> None:
    choice = choose_mode(why_no_waiting="one rank", why_no_slots=why_no_slots, has_snapshots=has_snapshots)
    assert choice == ModeChoice(RecoveryMode.RESTART, "one rank")


@pytest.mark.parametrize(("why_no_slots", "has_snapshots"), [("", False), ("", True), ("no memory", True)])
def test_a_rank_that_waits_goes_back_to_slots_or_snapshots(why_no_slots, has_snapshots) -> None:
    choice = choose_mode(why_no_waiting="", why_no_slots=why_no_slots, has_snapshots=has_snapshots)
    assert choice == ModeChoice(RecoveryMode.SNAPSHOT)


def test_a_rank_with_nothing_to_go_back_to_restarts_and_says_why() -> None:
    choice = choose_mode(why_no_waiting="", why_no_slots="no memory", has_snapshots=False)
    assert choice == ModeChoice(RecoveryMode.RESTART, "it has no snapshots, and no slots: no memory")


@pytest.mark.parametrize(
    ("protection", "name"),
    [
        (Protection(), "restart"),
        (Protection(sessionless=True), "restart"),
        (Protection(attempts=True), "snapshot"),
        (Protection(attempts=True, mode="replica"), "snapshot"),
        (Protection(attempts=True, mode="of a later release"), "snapshot"),
        (Protection(attempts=True, mode="restart"), "restart"),
        (Protection(mode="quorum"), "quorum"),
    ],
)
def test_the_mode_of_another_release_follows_from_its_flags(protection, name) -> None:
    assert mode_of(protection) is RecoveryMode(name)


def test_each_mode_has_its_own_phrase_and_a_reason_follows_it() -> None:
    assert len({mode_phrase(mode, "") for mode in RecoveryMode}) == len(RecoveryMode)
    assert mode_phrase(RecoveryMode.RESTART, "") == "all ranks must restart"
    assert mode_phrase(RecoveryMode.RESTART, "one rank") == "all ranks must restart (one rank)"
