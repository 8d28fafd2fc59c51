"""What a runner does with its rank, and when it exits."""

import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.job.decide import decide
from gridagent.job.decision import Verdict
from gridagent.job.ending import status_for
from gridagent.job.timeouts import FENCE_S, FILE_DELAY_S, GOSSIP_DELAY_S, RANKS_SILENT_S
from gridagent.job.view import (
    AllRanks,
    Cancel,
    Cause,
    JobView,
    Launcher,
    OwnRunner,
    PeerContact,
    Pod,
    PodRank,
    RankEnd,
    RankFailure,
    State,
    Watched,
)
from gridagent.wire.heartbeats import Stop
from gridagent.wire.rulings import Evidence, Ground
from gridagent.wire.runner import FolderNews, Peer, PeerReport

NOW_S, HOLD_S = 1000.0, 600.0
LONG_AGO_S = NOW_S - FENCE_S - 1


def peer(state="running", attempt=0, generation=0, vouched_s=NOW_S, **fields) -> PeerContact:
    report = PeerReport("other", state, attempt, generation) if state else None
    return PeerContact(Peer("n2", "other", "n2", 1), vouched_s, report, **fields)


def runner(state="running", *, has_lost_spares=False, **fields) -> OwnRunner:
    report = PeerReport("own", state, 0, 0, has_lost_spares=has_lost_spares)
    return OwnRunner(report=report, hold_s=HOLD_S, **fields)


def outcome(**parts) -> Verdict | int:
    """Return the verdict, or for an end its status."""
    decision = decide(JobView(**parts), NOW_S)
    return decision.status if decision.is_end else decision.verdict


CUT_OFF = peer(vouched_s=LONG_AGO_S, silent_unix_s=1.0)
ONLY_NODE = {"is_on_only_node": True, "has_lost_spares": True}
FENCING = {
    "it trains": (runner(peers=[peer()]), Verdict.GO_ON),
    "blocked, and vouched for": (runner(peers=[peer()], is_blocked=True), Verdict.GO_ON),
    "cut off, and it trains": (runner(peers=[CUT_OFF]), Verdict.GO_ON),
    "cut off and blocked": (runner(peers=[CUT_OFF], is_blocked=True), Verdict.SUSPEND),
    "its peer is excused": (runner(peers=[peer(vouched_s=0, excused=True)], is_blocked=True), Verdict.GO_ON),
    "its peer has finished": (runner(peers=[peer("finished", vouched_s=0)], is_blocked=True), Verdict.GO_ON),
    "still cut off": (runner(peers=[CUT_OFF], is_suspended=True), Verdict.SUSPEND),
    "vouched for again": (runner(peers=[peer()], is_suspended=True), Verdict.GO_ON),
    "a new peer is not asked yet": (runner(peers=[peer(None)], is_suspended=True), Verdict.SUSPEND),
    "a peer is just ahead": (runner(peers=[peer(attempt=1)], is_suspended=True), Verdict.SUSPEND),
    "stopped while suspended": (runner("stopped", peers=[peer()], is_suspended=True), Verdict.SUSPEND),
    "a handover is under way": (runner(peers=[peer(generation=1)]), Verdict.GO_ON),
    "restarted without it": (runner(peers=[peer(attempt=1, vouched_s=LONG_AGO_S)]), Verdict.FENCE),
    "recovered without it": (runner(peers=[peer(generation=1, vouched_s=LONG_AGO_S)]), Verdict.FENCE),
    "the folder knows a successor": (runner(folder=FolderNews(NOW_S, 1)), Verdict.FENCE),
    "the only node hears its folder": (runner(folder=FolderNews(NOW_S, 0), **ONLY_NODE), Verdict.GO_ON),
    "the only node hears its spares": (runner(folder=FolderNews(0, 0), is_on_only_node=True), Verdict.GO_ON),
    "the only node hears nobody": (runner(folder=FolderNews(0, 0), **ONLY_NODE), Verdict.SUSPEND),
    "failed, and recovered elsewhere": (runner("failed", peers=[peer(generation=1)]), Verdict.BECOME_SPARE),
    "a spare whose restart was called off": (
        runner("stopped", peers=[peer()], has_rank=False, has_process=False, in_state_s=61),
        Verdict.BECOME_SPARE,
    ),
}
FAILED, KILLED = RankFailure(3, False), RankFailure(-9, True)
OVERDUE = {"in_state_s": HOLD_S + 1}
ENDS = {
    "failed, and it waits": (runner("failed", failure=FAILED, in_state_s=HOLD_S), Verdict.GO_ON),
    "failed for good": (runner("failed", failure=FAILED, **OVERDUE), 3),
    "failed without an agent": (
        runner("failed", failure=FAILED, has_agent=False, has_roster=False, in_state_s=1),
        3,
    ),
    "killed under torchrun": (runner("failed", failure=KILLED, **OVERDUE), -9),
    "killed under gridctl launch": (
        runner("failed", failure=KILLED, launcher=Launcher.GRIDCTL, **OVERDUE),
        75,
    ),
    "stopped in vain": (runner("stopped", **OVERDUE), 75),
    "stopped in vain, in a pod": (runner("stopped", launcher=Launcher.POD, **OVERDUE), 76),
    "it trains for long": (runner(**OVERDUE), Verdict.GO_ON),
    "suspended for too long": (runner(peers=[CUT_OFF], is_suspended=True, suspended_s=HOLD_S + 1), 75),
    "finished before its peer": (runner("finished", peers=[peer()], **OVERDUE), Verdict.GO_ON),
    "finished, and its peer has failed": (
        runner("finished", peers=[peer("failed")], **OVERDUE),
        Verdict.GO_ON,
    ),
    "all have finished": (runner("finished", peers=[peer("finished")], in_state_s=5), 0),
    "a spare of a job that trains": (runner("idle", peers=[peer()], **OVERDUE), Verdict.GO_ON),
    "a spare of a job that has finished": (runner("idle", peers=[peer("finished")]), 0),
    "a spare that is left alone": (runner("idle", peers=[CUT_OFF], alone_s=HOLD_S + 1), 75),
    "a borrowed spare has served": (runner("idle", is_borrowed=True, has_served=True, has_process=False), 0),
}


@pytest.mark.parametrize("case", [*FENCING, *ENDS])
def test_a_runner_with_restarts(case) -> None:
    own, wanted = (FENCING | ENDS)[case]
    assert outcome(runner=own) == wanted


@given(st.sampled_from(State), st.booleans(), st.floats(0, 2 * HOLD_S), st.integers(0, 1), st.integers(0, 1))
def test_a_suspended_rank_never_continues_beside_a_successor(
    state, is_blocked, waited_s, attempt, generation
):
    ahead = peer(attempt=attempt, generation=generation or 1 - attempt, vouched_s=NOW_S - waited_s)
    own = runner(state, peers=[ahead], is_suspended=True, is_blocked=is_blocked, suspended_s=waited_s)
    assert outcome(runner=own) is not Verdict.GO_ON


def test_only_the_wait_for_a_folder_has_no_deadline() -> None:
    for fields, has_deadline in (
        ({"peers": [CUT_OFF]}, True),
        ({"folder": FolderNews(0, 0), **ONLY_NODE}, False),
    ):
        assert decide(JobView(runner=runner(is_suspended=True, **fields)), NOW_S).has_deadline == has_deadline


def cancel(**fields) -> Cancel:
    return Cancel(**{"signal": signal.SIGTERM, "has_rank": True, "is_unfinished": True} | fields)


@pytest.mark.parametrize(
    ("fields", "wanted"),
    [
        ({}, -signal.SIGTERM),
        ({"rank_status": 0}, 0),
        ({"rank_status": 0, "resumes": True}, 75),
        ({"rank_status": 1, "resumes": True}, 75),
        ({"rank_status": 76, "resumes": True}, 76),
        ({"has_rank": False, "is_unfinished": False, "resumes": True}, 0),
        ({"has_rank": False, "is_unfinished": False, "is_in_grace_time": True}, Verdict.GO_ON),
    ],
)
def test_a_signal_ends_a_runner_once_its_rank_has_exited(fields, wanted) -> None:
    assert outcome(cancel=cancel(**fields)) == wanted
    assert outcome(cancel=cancel(**fields), is_waiting_for_rank=True) is Verdict.GO_ON


def test_a_signal_for_one_runner_is_not_told_as_the_jobs_end() -> None:
    assert not decide(JobView(cancel=cancel(rank_status=0)), NOW_S).is_certain


def test_an_order_to_end_overrules_what_the_runner_has_seen() -> None:
    assert outcome(ordered=Stop(1, ""), runner=runner("finished", in_state_s=9, has_roster=False)) == 1


@pytest.mark.parametrize(
    ("end", "quiet_s", "own_failure", "wanted"),
    [
        (None, RANKS_SILENT_S - 1, 3, Verdict.GO_ON),
        (None, RANKS_SILENT_S + 1, 3, 3),
        (None, RANKS_SILENT_S + 1, 0, 1),
        (RankEnd(0, NOW_S), 0, 3, 0),
        (RankEnd(9, NOW_S), 0, 0, 9),
        (RankEnd(75, NOW_S, is_recoverable=True), 0, 0, Verdict.GO_ON),
        (RankEnd(75, NOW_S - FILE_DELAY_S - 1, is_recoverable=True), 0, 0, 75),
    ],
)
def test_a_task_of_a_job_with_spares(end, quiet_s, own_failure, wanted) -> None:
    ranks = AllRanks(
        world_size=0,
        ends={-1: end} if end else {},
        alive_s=NOW_S - quiet_s,
        silent_s=RANKS_SILENT_S,
        delay_s=FILE_DELAY_S,
        hears_only_last_exit=True,
        own_failure=own_failure,
    )
    assert outcome(ranks=ranks) == wanted


def test_a_pods_rank_is_fenced_once_its_own_news_would_have_come() -> None:
    for outdated_s, wanted in ((GOSSIP_DELAY_S - 1, Verdict.GO_ON), (GOSSIP_DELAY_S + 1, Verdict.FENCE)):
        assert outcome(pod_rank=PodRank(newest_generation=1, outdated_s=outdated_s)) is wanted


@pytest.mark.parametrize(
    ("pod", "wanted"),
    [
        (Pod(signal=signal.SIGTERM), Verdict.GO_ON),
        (Pod(signal=signal.SIGTERM, has_runners=False, runner_statuses=[0]), 76),
        (Pod(has_runners=False), Verdict.GO_ON),
        (Pod(has_runners=False, runner_statuses=[0, 0]), 0),
        (Pod(has_runners=False, runner_statuses=[0, 3]), 3),
    ],
)
def test_a_pod_ends_with_its_runners(pod, wanted) -> None:
    assert outcome(pod=pod) == wanted


def test_a_controller_ends_a_cancelled_job_only_once_it_has_saved() -> None:
    assert outcome(watched=Watched()) is Verdict.GO_ON
    assert outcome(watched=Watched(has_finished=True, is_cancelled=True)) == 0
    assert outcome(watched=Watched(is_cancelled=True)) == 143
    assert outcome(watched=Watched(is_cancelled=True, may_yet_save=True)) is Verdict.GO_ON


def test_a_controller_acts_only_on_a_fault_that_still_holds() -> None:
    holds, is_past = (Evidence(Ground.STOPPED, "", has_progressed=one) for one in (False, True))
    assert (outcome(fault=holds), outcome(fault=is_past)) == (Verdict.RESTART, Verdict.GO_ON)
    assert outcome(fault=holds, given_up_status=75) == 75
    assert outcome(fault=is_past, given_up_status=75) is Verdict.GO_ON


def test_only_the_scripts_failure_and_a_cancel_keep_a_job_from_its_requeue() -> None:
    statuses = {cause: status_for(cause, 3) for cause in Cause}
    assert statuses == dict.fromkeys(Cause, 75) | {Cause.SCRIPT: 3, Cause.CANCELLED: 143}
    assert status_for(Cause.SCRIPT, 0) == 1
