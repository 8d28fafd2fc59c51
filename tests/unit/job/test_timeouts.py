"""The order in which timeouts must expire, and the lengths that the docs promise."""

import pytest

from gridagent.job import timeouts as t
from gridctl.detect.job.lost_nodes import MISSED_S

#: What must hold -> the shorter time, and the longer one.
ORDERS = {
    "a runner suspends its rank before the leader takes its node for lost": (t.FENCE_S, t.NODE_LOST_S),
    "a runner suspends its rank before the controller gives its node up": (t.FENCE_S, MISSED_S),
    "a rank is seen to be blocked before its node counts as lost": (
        t.BLOCKED_S + t.SAMPLING_S,
        t.NODE_LOST_S,
    ),
    "the news of a pause comes before the rank counts as blocked": (
        t.PAUSE_S + t.PAUSE_NEWS_DELAY_S,
        t.BLOCKED_S,
    ),
    "a job is blocked long before its silence restarts it": (t.BLOCKED_S, t.SILENCE_S),
    "a rank that only waits is killed sooner": (t.SHORT_KILL_GRACE_S, t.KILL_GRACE_S),
    "a restart is not called off while it fences and kills": (
        t.FENCE_S + t.KILL_GRACE_S,
        t.RESTART_CALLED_OFF_S,
    ),
    "a borrowed runner outwaits the stop of the others": (t.RESTART_CALLED_OFF_S, t.BORROWED_UNUSED_S),
    "a notice comes before a moved rank counts as dead": (t.NOTICE_DELAY_S, t.SILENT_AFTER_FAILURE_S),
    "a failure shortens the wait for a silent rank": (t.SILENT_AFTER_FAILURE_S, t.RANKS_SILENT_S),
    "a pod that is cut off waits for news before it leaves": (t.GOSSIP_DELAY_S, t.RANKS_SILENT_S),
    "a job outlasts a minute without its file server": (60 + t.FILE_DELAY_S, t.RANKS_SILENT_S),
    "a node is lost before its missing roster ends the job": (t.NODE_LOST_S, t.FIRST_ROSTER_S),
    "spares outwait a restart without a lost node": (
        t.NODE_LOST_S + t.RESTART_CALLED_OFF_S,
        t.WITHOUT_RANKS_S,
    ),
    "the batch node gets more time than any other": (t.NODE_LOST_S, t.BATCH_NODE_LOST_S),
    "a lost batch node leaves time for a recovery": (t.BATCH_NODE_LOST_S, t.BATCH_NODE_RECOVERY_S),
    "a lost leader is replaced before a node ends alone": (t.NODE_LOST_S, t.LEADERLESS_S),
    "a spare gives up on its host after the nodes with ranks": (t.NODE_LOST_S, t.HOST_LOST_FOR_SPARE_S),
    "a bucket makes a node wait longer for a host": (t.HOST_LOST_FOR_SPARE_S, t.NO_HOST_S),
}


@pytest.mark.parametrize("case", ORDERS)
def test_one_timeout_expires_before_another(case) -> None:
    shorter_s, longer_s = ORDERS[case]
    assert 0 < shorter_s < longer_s


def test_the_times_that_the_docs_promise() -> None:
    assert t.FENCE_S == 10  # docs/train/launchers.md
    assert (t.KILL_GRACE_S, t.SHORT_KILL_GRACE_S) == (30, 5)  # docs/operate/unattended.md
