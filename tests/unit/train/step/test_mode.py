"""All ranks choose the same mode of recovery, and only one that each of them can follow."""

import itertools
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.train.step.mode import RankFacts, choose_mode, why_rank_votes
from gridagent.wire import Cadence, Protection
from gridagent.wire.protection import RecoveryMode, mode_of, mode_phrase

CADENCES = [None, Cadence(5), Cadence(5, overlaps=True), Cadence(5, goes_back=True)]
FACTS = [
    RankFacts(why_votes=votes, has_snapshot=has_snapshot)
    for votes, has_snapshot in itertools.product(("", "a standby"), (True, False))
]
RANKS = list(itertools.product(CADENCES, FACTS))


def expected(ranks) -> RecoveryMode:
    """The rule for a whole job, as one who knows all its ranks would apply it."""
    if all(c and c.goes_back and f.has_snapshot and not f.why_votes for c, f in ranks):
        return RecoveryMode.SNAPSHOT
    return RecoveryMode.REPLICA


def test_any_two_ranks_choose_the_mode_that_the_job_as_a_whole_allows() -> None:
    seen = set()
    for ranks in itertools.product(RANKS, repeat=2):
        do_all_agree = not any(itertools.starmap(why_rank_votes, ranks))
        choices = [choose_mode(c, f, do_all_agree=do_all_agree) for c, f in ranks]
        assert {choice.mode for choice in choices} == {expected(ranks)}, ranks
        assert all(choice.reason for choice in choices)
        seen.add(choices[0].mode)
    assert seen == {RecoveryMode.REPLICA, RecoveryMode.SNAPSHOT}


@given(st.sampled_from(RANKS))
def test_a_rank_without_attempts_restarts_and_says_why(rank) -> None:
    cadence, facts = rank
    choice = choose_mode(cadence, replace(facts, why_no_attempts="there is only one rank"), do_all_agree=True)
    assert (choice.mode, choice.reason) == (RecoveryMode.RESTART, "there is only one rank")


def test_the_reason_warns_that_a_sharded_state_has_no_replica() -> None:
    assert "no replica" in choose_mode(None, RankFacts(is_sharded=True)).reason
    assert "no replica" not in choose_mode(None, RankFacts()).reason


@pytest.mark.parametrize(
    ("protection", "name"),
    [
        (Protection(), "restart"),
        (Protection(sessionless=True), "restart"),
        (Protection(attempts=True), "replica"),
        (Protection(attempts=True, mode="replica_else_snapshot"), "replica"),
        (Protection(attempts=True, goes_back=True), "snapshot"),
        (Protection(attempts=True, goes_back=True, mode="of a later release"), "snapshot"),
        (Protection(mode="quorum"), "quorum"),
    ],
)
def test_the_mode_of_another_release_follows_from_its_flags(protection, name) -> None:
    assert mode_of(protection) is RecoveryMode(name)


def test_each_mode_has_its_own_phrase() -> None:
    assert len(set(map(mode_phrase, RecoveryMode))) == len(RecoveryMode)
