"""Ranks that meet at a boundary all leave with the same agreement, or all stall."""

import random
from dataclasses import asdict, fields
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from gridagent.train.collectives.failures import CollectiveError
from gridagent.train.replication import agreement
from gridagent.train.replication.agreement import Agreement, Proposal

LEAST = {"next_step", "token", "is_due", "is_ready", "takes_slots", "sends_slots"}


def meeting_at(step: int, failures: list[str]) -> Agreement:
    handler = SimpleNamespace(failure="", wait=lambda exchange: exchange(), fail=failures.append)
    registry = SimpleNamespace(tolerate_failures=lambda: handler)
    return Agreement(SimpleNamespace(generation=0, step=step, registry=registry))


def all_reduce(sent: list[torch.Tensor], _method, tensors, options) -> SimpleNamespace:
    """Reduce with the ranks that have called before."""
    assert options.reduceOp == dist.ReduceOp.MIN
    sent.append(tensors[0].clone())
    tensors[0].copy_(torch.stack(sent).amin(0))
    return SimpleNamespace(wait=lambda: None)


def proposal(chance: random.Random) -> Proposal:
    values = {
        field.name: chance.random() < 0.5 if field.type is bool else chance.getrandbits(62)
        for field in fields(Proposal)
    }
    return Proposal(**values | {"has_recorded": False})


@pytest.mark.parametrize("seed", range(20))
def test_the_least_of_what_all_must_allow_and_the_most_of_what_one_needs_is_agreed(seed, monkeypatch) -> None:
    chance = random.Random(seed)
    own = [proposal(chance) for _ in range(chance.randint(1, 4))]
    monkeypatch.setattr(agreement, "_world_call", partial(all_reduce, []))
    *_, agreed = (meeting_at(7, []).meet(one) for one in own)
    for name, value in asdict(agreed).items():
        expected = (min if name in LEAST else max)(getattr(one, name) for one in own)
        assert (value, type(value)) == (expected, type(expected)), name


def test_ranks_meet_at_the_first_boundary_and_then_when_they_have_agreed_to(monkeypatch) -> None:
    monkeypatch.setattr(agreement, "_world_call", partial(all_reduce, []))
    meetings = meeting_at(7, [])
    assert meetings.is_due
    meetings.meet(Proposal(next_step=8))
    assert not meetings.is_due
    meetings._runtime.step = 8
    assert meetings.is_due


def test_a_snapshot_out_of_turn_needs_one_rank_that_asks_and_all_ready() -> None:
    assert Proposal(next_step=0, is_due=True).takes_snapshot
    assert Proposal(next_step=0, is_ready=True, asks=True).takes_snapshot
    assert not Proposal(next_step=0, is_ready=True).takes_snapshot
    assert not Proposal(next_step=0, asks=True).takes_snapshot


def test_a_meeting_without_a_peer_agrees_on_nothing_and_stalls_the_rank(monkeypatch) -> None:
    def fail(*_) -> None:
        raise CollectiveError("connection closed")

    monkeypatch.setattr(agreement, "_world_call", fail)
    failures: list[str] = []
    meetings = meeting_at(7, failures)
    assert meetings.meet(Proposal(next_step=9, takes_slots=True)) is None
    assert failures == ["the meeting before step 7: connection closed"]
    assert (meetings.agreed.takes_slots, meetings.is_waiting) == (False, False)
