"""The reported pause, between nodes whose clocks differ."""

import random

import pytest

from gridagent.train.handover.events import Phase
from gridagent.train.handover.messages import Arm, Go, HandoverResult
from gridagent.train.handover.timings import CutoverLog


class Node:
    def __init__(self, offset_s: float = 0.0) -> None:
        self._now_s = 0.0
        self._log = CutoverLog(lambda: self._now_s + offset_s)

    def at(self, now_s: float) -> CutoverLog:
        self._now_s = now_s
        return self._log

    def pause_s(self, ended_s: float) -> float:
        self.at(ended_s).finished()
        report = self._log.report("h", HandoverResult("commit", 1, 9), str)
        assert report.t_resume_unix_s - report.t_boundary_unix_s == pytest.approx(report.cut_ms / 1e3)
        return report.cut_ms / 1e3


def test_the_pause_begins_with_the_first_blocked_rank_however_late_that_is_known() -> None:
    for seed in range(200):
        draw = random.Random(seed).uniform
        chair, blocked, earliest = Node(draw(-1e5, 1e5)), [], []
        chair.at(0).entered("chair", Phase.ARMED)
        chair.at(2).entered("chair", Phase.GO)
        for _ in range(3):
            member, arm_s, go_s = Node(draw(-1e5, 1e5)), draw(0, 1), draw(0, 1)
            member.at(arm_s).received(Arm("h", 9))
            member.at(2 + go_s).received(Go("h"))
            blocked.append(draw(1, 6))  # before or after Go
            earliest.append(blocked[-1] - min(arm_s, go_s))
            member.at(blocked[-1]).blocked()
            chair.at(8).member_blocked(member.at(7).blocked_after_s())
        chair.at(8).entered("chair", Phase.PREPARED)
        assert 10 - min(blocked) <= chair.pause_s(10) == pytest.approx(10 - min(earliest))


def test_the_pause_covers_the_transfer_of_a_source_that_does_not_say_when_it_blocked() -> None:
    chair = Node()
    chair.at(0).entered("chair", Phase.ARMED)
    chair.at(8).blocked()
    chair.at(9).measured({"parts_ms": {"transport": 4e3}, "rank": 1, "bytes": 1, "digests": {}, "key_id": ""})
    assert chair.pause_s(10) == 5


def test_there_is_no_pause_if_no_rank_blocked() -> None:
    chair = Node()
    chair.at(0).entered("chair", Phase.ARMED)
    assert chair.pause_s(10) == 0
