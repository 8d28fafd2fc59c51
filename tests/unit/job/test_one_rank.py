"""When the worker of torchrun or srun exits, and with which status."""

import random

import pytest

from gridagent.job.decide import decide
from gridagent.job.status import EXIT_LEFT, EXIT_REQUEUE
from gridagent.job.timeouts import NOTICE_DELAY_S, RANKS_SILENT_S
from gridagent.job.view import JobView, OneRank, RankEnd
from gridagent.runner.placement.followed_rank import FollowedRank
from gridagent.runner.placement.notices import Ended, Holding

HOLD_S = 600.0


class Followed(FollowedRank):
    def status(self, now_s: float) -> int | None:
        decision = decide(JobView(rank=self.view(now_s)), now_s)
        return decision.status if decision.is_end else None


def dead_rank(*, recoverable=True):
    followed = Followed(HOLD_S)
    followed.on_notice(Holding(0, moved=False, recoverable=recoverable), 0.0)
    followed.on_child_exit(-9, 10.0)
    return followed


def test_a_ranks_death_is_hidden_only_while_it_can_be_recovered():
    soon_s, late_s = 11 + NOTICE_DELAY_S, 11 + NOTICE_DELAY_S + HOLD_S
    assert (dead_rank().status(soon_s), dead_rank().status(late_s)) == (None, -9)
    assert dead_rank(recoverable=False).status(soon_s) == -9
    for answers, status in (([False, False], -9), ([False, None], None), ([False, True], None)):
        (followed := dead_rank()).on_probe(answers, 11.0)
        assert followed.status(soon_s) == status
    (followed := dead_rank()).on_notice(Ended(EXIT_REQUEUE), 11.0)
    assert followed.status(soon_s) == -9


def test_the_newest_holder_decides_whatever_the_order_of_notices():
    draw = random.Random(4)
    for _ in range(200):
        followed, last = Followed(HOLD_S), draw.randint(1, 4)
        followed.on_child_exit(draw.choice((EXIT_LEFT, -9, 1, EXIT_REQUEUE)), 0.0)
        notices = [Holding(epoch, epoch > 0, True, draw.choice((None, 0, 1))) for epoch in range(last)]
        for notice in draw.sample([*notices, Holding(last, True, True), Ended(0)], last + 2):
            followed.on_notice(notice, 1.0)
        assert followed.status(RANKS_SILENT_S) is None
        followed.on_notice(Holding(last, True, True, 0), RANKS_SILENT_S)
        assert followed.status(RANKS_SILENT_S) == 0


def test_a_spare_that_falls_silent_is_waited_for_like_a_dead_rank():
    (followed := dead_rank()).on_notice(Holding(1, moved=True, recoverable=True), 20.0)
    assert followed.status(20 + RANKS_SILENT_S + HOLD_S) is None
    assert followed.status(21 + RANKS_SILENT_S + HOLD_S + NOTICE_DELAY_S) == EXIT_REQUEUE


@pytest.mark.parametrize("own", [-9, 1, EXIT_REQUEUE])
@pytest.mark.parametrize("others", [0, 1])
def test_a_dead_replica_ends_as_its_job_does(own, others):
    followed = Followed(hold_s=10)
    followed.on_notice(Holding(0, moved=False, recoverable=True, quorum=True), 0)
    followed.on_child_exit(own, 1)
    for now_s in range(1, 100):
        followed.on_probe([True, False], now_s)
        assert followed.status(now_s) is None
    followed.on_notice(Ended(others), 100)
    assert followed.status(103) == (others and own)


@pytest.mark.parametrize(("own", "status"), [(3, 3), (-9, -9), (0, 0), (EXIT_LEFT, 0)])
def test_a_rank_that_never_trained_is_not_waited_for(own, status):
    (followed := Followed(HOLD_S)).on_child_exit(own, 1.0)
    assert followed.status(1.0) == status


def test_a_rank_that_was_dropped_ends_as_the_others_do():
    (followed := dead_rank()).on_notice(Holding(1, moved=True, recoverable=True, adopted=True), 20.0)
    assert followed.status(21.0) is None
    followed.on_notice(Ended(0), 22.0)
    assert followed.status(22.0) == 0


NOW_S = 1000.0
#: By now the notice of a successor would have come.
A_WHILE_AGO_S = NOW_S - NOTICE_DELAY_S - 1
LONG_AGO_S = A_WHILE_AGO_S - HOLD_S
KILLED = RankEnd(-9, A_WHILE_AGO_S, is_recoverable=True)
REPLICA = {"is_quorum": True}
#: The rank's end, what else is known, and the worker's status. None: it waits.
CASES = {
    "finished": (RankEnd(0, NOW_S), {}, 0),
    "given up waiting": (RankEnd(75, NOW_S), {}, 75),
    "only assumed to have given up": (RankEnd(75, NOW_S), {"is_silent": True}, None),
    "failed, and a notice may be on its way": (RankEnd(3, NOW_S), {}, None),
    "failed for good": (RankEnd(3, A_WHILE_AGO_S), {}, 3),
    "it runs on after another rank has finished": (None, {"others_status": 0}, None),
    "moved, and its successor is awaited": (RankEnd(76, A_WHILE_AGO_S), {}, None),
    "moved, and no successor has come": (RankEnd(76, LONG_AGO_S), {}, 75),
    "killed long ago, and the others still run": (
        RankEnd(-9, LONG_AGO_S, True),
        {"others_alive_s": NOW_S},
        None,
    ),
    "killed, and another rank has finished without it": (KILLED, {"others_status": 0}, -9),
    "adopted, and the others have failed": (None, {"is_adopted": True, "others_status": 3}, 3),
    "a replica has finished": (RankEnd(0, NOW_S), REPLICA, 0),
    "a dead replica waits for the others": (KILLED, REPLICA, None),
    "a dead replica, and the others are dead too": (KILLED, REPLICA | {"are_others_dead": True}, -9),
    "a dead replica, and the others have long been silent": (RankEnd(3, LONG_AGO_S), REPLICA, 3),
}


@pytest.mark.parametrize("case", CASES)
def test_a_worker_exits_once_its_rank_cannot_come_back(case):
    end, fields, status = CASES[case]
    decision = decide(JobView(rank=OneRank(end=end, hold_s=HOLD_S, **fields)), NOW_S)
    assert (decision.status if decision.is_end else None) == status
