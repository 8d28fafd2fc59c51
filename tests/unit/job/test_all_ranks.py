"""When a pod ends a job that has no restarts, and with which status."""

import pytest

from gridagent.job.decide import decide
from gridagent.job.decision import Decision
from gridagent.job.timeouts import GOSSIP_DELAY_S, RANKS_SILENT_S
from gridagent.job.view import AllRanks, JobView, RankEnd

NOW_S, HOLD_S = 10_000.0, 600.0
#: By now the news of a successor would have come.
A_WHILE_AGO_S = NOW_S - GOSSIP_DELAY_S - 1
FINISHED, FAILED = RankEnd(0, A_WHILE_AGO_S), RankEnd(3, A_WHILE_AGO_S)
KILLED, GAVE_UP = (RankEnd(status, A_WHILE_AGO_S, is_recoverable=True) for status in (137, 75))
QUORUM = {"is_quorum": True}
#: When a rank was last known to run.
QUIET = {"alive_s": NOW_S - RANKS_SILENT_S - 1}
LOST = {"alive_s": A_WHILE_AGO_S - HOLD_S}
LONG_LOST = {"alive_s": NOW_S - HOLD_S - RANKS_SILENT_S - 1}


def answering(count: int, of: int = 3) -> dict:
    """Return the fields for `of` other pods, of which `count` still answer."""
    return {"answered_s": [NOW_S] * count + [0.0] * (of - count)}


def decision_on(ends, **fields) -> Decision:
    usual = {"world_size": 4, "alive_s": NOW_S, "silent_s": HOLD_S, "delay_s": GOSSIP_DELAY_S} | answering(3)
    return decide(JobView(ranks=AllRanks(ends=dict(enumerate(ends)), **usual | fields)), NOW_S)


#: The exits in a job of four ranks, what else the pod knows, and its status. None: it goes on.
CASES = {
    "all ranks train": ([], {}, None),
    "all ranks have finished": ([FINISHED] * 4, {}, 0),
    "the last rank still works": ([FINISHED] * 3, {}, None),
    "the last rank was killed": ([*[FINISHED] * 3, KILLED], {}, 137),
    "the last rank is lost": ([FINISHED] * 3, LOST, 75),
    "all ranks have given up": ([GAVE_UP] * 4, {}, 75),
    "the rank that has failed is blamed, not those that waited": ([GAVE_UP, GAVE_UP, FAILED, GAVE_UP], {}, 3),
    "a killed rank is waited for": ([KILLED], {}, None),
    "a killed rank was waited for in vain": ([KILLED], LOST, 137),
    "a rank has failed for good": ([FAILED], {}, 3),
    "a rank has just failed, and may have a successor": ([RankEnd(3, NOW_S - 1)], {}, None),
    "a rank has given up": ([GAVE_UP], {}, 75),
    "the ranks are silent, and may yet be recovered": ([], QUIET, None),
    "the ranks are lost, and most pods see that": ([], LOST | answering(2), 75),
    "the ranks are lost, and two of three pods see that": ([], LOST | answering(1, of=2), 75),
    "half of the pods are no majority": ([], LOST | answering(1), None),
    "a pod that is cut off does not fail the job": ([FINISHED, KILLED], LOST | answering(0), None),
    "a pod that is cut off leaves at last": ([KILLED], LONG_LOST | answering(0), 76),
    "a failure for good needs no majority": ([FINISHED, FAILED], answering(0), 3),
    "a replica has given up, and the others train": ([GAVE_UP], QUORUM, None),
    "most replicas have finished, and the last still works": ([FINISHED] * 3, QUORUM, None),
    "most replicas have finished, and the last was killed": ([*[FINISHED] * 3, KILLED], QUORUM, 0),
    "most replicas have finished, and the last is silent": ([FINISHED] * 3, QUORUM | QUIET, 0),
    "half of the replicas are no quorum": ([FINISHED, FINISHED, KILLED, KILLED], QUORUM, 137),
}


@pytest.mark.parametrize("case", CASES)
def test_a_pod_that_hears_of_all_ranks(case) -> None:
    ends, fields, status = CASES[case]
    decision = decision_on(ends, **fields)
    assert (decision.status if decision.is_end else None) == status
    # The job may train on without a pod that leaves, so the others must not follow it.
    assert decision.is_certain == (status != 76)
