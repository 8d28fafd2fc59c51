"""What a runner does with its rank, and when it exits."""

import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.job.decide import decide
from gridagent.job.decision import Verdict
from gridagent.job.ending import status_for
from gridagent.job.status import can_be_continued, shell_status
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
from gridagent.wire.rulings import Action, Evidence, Ground
from gridagent.wire.runner import FolderNews, Peer, PeerReport

NOW_S, HOLD_S = 1000.0, 600.0
LONG_AGO_S = NOW_S - FENCE_S - 1


def peer(
    state="running", attempt=0, generation=0, vouched_s=NOW_S, *, has_lost_spares=False, **fields
) -> PeerContact:
    report = (
        PeerReport("other", state, attempt, generation, has_lost_spares=has_lost_spares) if state else None
    )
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
#: Longer than any restart takes to stop all runners.
LONG_STOPPED = {"has_process": False, "in_state_s": 61}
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
    "stopped, and restarted without it": (
        runner("stopped", peers=[peer(attempt=1)], **LONG_STOPPED),
        Verdict.BECOME_SPARE,
    ),
    "stopped, and the restart may yet reach it": (
        runner("stopped", peers=[peer(attempt=1)], has_process=False, in_state_s=59),
        Verdict.GO_ON,
    ),
    "stopped, and its process is still there": (
        runner("stopped", peers=[peer(attempt=1)], in_state_s=61),
        Verdict.GO_ON,
    ),
    "stopped, and the job lacks its rank": (runner("stopped", peers=[peer()], **LONG_STOPPED), Verdict.GO_ON),
    "stopped, and the peer that was ahead is silent": (
        runner("stopped", peers=[peer(attempt=1, silent_unix_s=1.0), peer(None)], **LONG_STOPPED),
        Verdict.GO_ON,
    ),
    "a stopped spare, and no peer trains": (
        runner("stopped", peers=[peer("stopped", attempt=1)], has_rank=False, **LONG_STOPPED),
        Verdict.GO_ON,
    ),
    "failed, and not recovered yet": (runner("failed", peers=[peer()]), Verdict.GO_ON),
    "a spare has no rank to fence": (runner("idle", folder=FolderNews(NOW_S, 1)), Verdict.GO_ON),
    "a spare has no rank to suspend": (runner("idle", peers=[CUT_OFF], is_blocked=True), Verdict.GO_ON),
    "cut off before its process has started": (
        runner(peers=[CUT_OFF], is_blocked=True, has_process=False),
        Verdict.GO_ON,
    ),
    "one of two peers is silent": (runner(peers=[peer(), CUT_OFF], is_blocked=True), Verdict.SUSPEND),
    "a peer has never answered": (runner(peers=[peer(None, vouched_s=0)], is_blocked=True), Verdict.SUSPEND),
    "one of two peers is not asked yet": (
        runner(peers=[peer(), peer(None)], is_suspended=True),
        Verdict.SUSPEND,
    ),
    "one of two peers is just ahead": (
        runner(peers=[peer(), peer(attempt=1)], is_suspended=True),
        Verdict.SUSPEND,
    ),
    "an excused peer was asked in vain": (
        runner(peers=[peer(None, vouched_s=0, silent_unix_s=1.0, excused=True)], is_suspended=True),
        Verdict.GO_ON,
    ),
    "the only node has no folder to lose": (runner(**ONLY_NODE), Verdict.GO_ON),
    "another runner of the only node has lost the spares": (
        runner(peers=[peer(has_lost_spares=True)], folder=FolderNews(0, 0), is_on_only_node=True),
        Verdict.SUSPEND,
    ),
    "one of several nodes needs only its peers": (
        runner(peers=[peer()], folder=FolderNews(0, 0), has_lost_spares=True),
        Verdict.GO_ON,
    ),
}
FAILED, KILLED = RankFailure(3, False), RankFailure(-9, True)
OVERDUE = {"in_state_s": HOLD_S + 1}
BORROWED = {"is_borrowed": True, "has_process": False}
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
    "a borrowed spare has served": (runner("idle", has_served=True, **BORROWED), 0),
    "a borrowed spare waits for its restart": (runner("idle", in_state_s=119, **BORROWED), Verdict.GO_ON),
    "a borrowed spare is never used": (runner("idle", in_state_s=121, **BORROWED), 0),
    "a borrowed spare still has a process": (
        runner("idle", is_borrowed=True, has_served=True),
        Verdict.GO_ON,
    ),
    "a borrowed runner waits for the next restart": (
        runner("stopped", has_served=True, **BORROWED),
        Verdict.GO_ON,
    ),
    "the job's own spare stays after it has served": (
        runner("idle", has_served=True, has_process=False),
        Verdict.GO_ON,
    ),
    "failed while its agent restarts": (
        runner("failed", failure=FAILED, has_agent=False, in_state_s=9),
        Verdict.GO_ON,
    ),
    "failed before the roster has come": (
        runner("failed", failure=FAILED, has_roster=False, in_state_s=9),
        Verdict.GO_ON,
    ),
    "failed before an agent could answer": (
        runner("failed", failure=FAILED, has_agent=False, has_roster=False),
        Verdict.GO_ON,
    ),
    "it trains without an agent": (runner(has_agent=False, has_roster=False, **OVERDUE), Verdict.GO_ON),
    "failed for good under gridctl launch": (
        runner("failed", failure=FAILED, launcher=Launcher.GRIDCTL, **OVERDUE),
        3,
    ),
    "finished, and its peers may not have seen that": (
        runner("finished", peers=[peer("finished")], in_state_s=1),
        Verdict.GO_ON,
    ),
    "finished, with a spare beside it": (
        runner("finished", peers=[peer("finished"), peer("idle")], in_state_s=5),
        0,
    ),
    "finished, and a peer has not answered yet": (
        runner("finished", peers=[peer(None)], in_state_s=5),
        Verdict.GO_ON,
    ),
    "finished, and no controller could restart it": (runner("finished", peers=[peer()], has_roster=False), 0),
    "finished, and left alone": (runner("finished", peers=[CUT_OFF], alone_s=HOLD_S + 1), 0),
    "it trains on after its peer has finished": (runner(peers=[peer("finished")]), Verdict.GO_ON),
    "a spare among spares": (runner("idle", peers=[peer("idle")]), Verdict.GO_ON),
    "a spare of a job that has half finished": (
        runner("idle", peers=[peer("finished"), peer()]),
        Verdict.GO_ON,
    ),
    "cancelled, which only its signal ends": (runner("cancelled", **OVERDUE), Verdict.GO_ON),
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
        for moment in ({"is_blocked": True}, {"is_suspended": True}):
            decision = decide(JobView(runner=runner(**moment, **fields)), NOW_S)
            assert (decision.verdict, decision.has_deadline) == (Verdict.SUSPEND, has_deadline)


def test_a_suspension_is_explained_only_when_it_begins() -> None:
    def why(**fields) -> str:
        return decide(JobView(runner=runner(**fields)), NOW_S).why

    assert why(peers=[CUT_OFF], is_blocked=True).startswith("blocked and cut off from n2")
    assert why(folder=FolderNews(0, 0), **ONLY_NODE).startswith("cut off from its spares and its folder")
    assert not why(peers=[CUT_OFF], is_blocked=True, is_suspended=True)


@pytest.mark.parametrize("state", State)
def test_only_a_silent_peer_that_had_a_rank_suspends_a_blocked_one(state) -> None:
    had_rank = state in (State.RUNNING, State.FAILED, State.STOPPED)
    own = runner(peers=[peer(state, vouched_s=LONG_AGO_S)], is_blocked=True)
    assert outcome(runner=own) is (Verdict.SUSPEND if had_rank else Verdict.GO_ON)


def test_a_restart_outranks_any_generation_of_the_attempt_before() -> None:
    assert peer(attempt=1).is_ahead(PeerReport("own", "running", 0, 5))
    assert not peer(generation=5).is_ahead(PeerReport("own", "running", 1, 0))


def test_a_stopped_runner_becomes_a_spare_of_the_newest_attempt() -> None:
    own = runner("stopped", peers=[peer(attempt=1), peer(attempt=2)], **LONG_STOPPED)
    assert decide(JobView(runner=own), NOW_S).attempt == 2


def cancel(**fields) -> Cancel:
    return Cancel(**{"signal": signal.SIGTERM, "has_rank": True, "is_unfinished": True} | fields)


@pytest.mark.parametrize(
    ("fields", "wanted"),
    [
        ({}, -signal.SIGTERM),
        ({"rank_status": 0}, 0),
        ({"rank_status": 3}, 3),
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


def test_a_rank_that_is_to_resume_stays_for_its_grace_time() -> None:
    assert outcome(cancel=cancel(resumes=True, is_in_grace_time=True)) is Verdict.GO_ON


#: Whether others may be told of an end. Otherwise the job may go on without the asker.
TOLD = {
    "a signal for one runner": ({"cancel": cancel()}, False),
    "a signal, after which its rank has exited": ({"cancel": cancel(rank_status=0)}, False),
    "a runner has waited in vain": ({"runner": runner("stopped", **OVERDUE)}, False),
    "a pod is evicted": ({"pod": Pod(signal=signal.SIGTERM, has_runners=False)}, False),
    "a pod's runner has left": ({"pod": Pod(has_runners=False, runner_statuses=[76])}, False),
    "a pod's runner has failed": ({"pod": Pod(has_runners=False, runner_statuses=[3])}, True),
    "a pod's runners have finished": ({"pod": Pod(has_runners=False, runner_statuses=[0])}, True),
}


@pytest.mark.parametrize("case", TOLD)
def test_the_end_of_one_process_is_not_told_as_the_jobs(case) -> None:
    parts, is_told = TOLD[case]
    decision = decide(JobView(**parts), NOW_S)
    assert (decision.is_end, decision.is_certain) == (True, is_told)


def test_a_signal_overrules_the_wait_for_a_restart_but_not_an_order() -> None:
    assert outcome(cancel=cancel(), runner=runner("stopped", **OVERDUE)) == -signal.SIGTERM
    assert outcome(cancel=cancel(), ordered=Stop(3, "")) == 3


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
    # Only a final exit proves that the job is over.
    if wanted is not Verdict.GO_ON:
        assert decide(JobView(ranks=ranks), NOW_S).is_certain == bool(end and not end.is_recoverable)


def test_a_pods_rank_is_fenced_once_its_own_news_would_have_come() -> None:
    for outdated_s, wanted in ((GOSSIP_DELAY_S - 1, Verdict.GO_ON), (GOSSIP_DELAY_S + 1, Verdict.FENCE)):
        assert outcome(pod_rank=PodRank(newest_generation=1, outdated_s=outdated_s)) is wanted


def test_a_pods_rank_that_is_ending_for_a_signal_is_not_fenced() -> None:
    outdated = PodRank(newest_generation=1, outdated_s=GOSSIP_DELAY_S + 1)
    assert outcome(pod_rank=outdated, cancel=cancel(), is_waiting_for_rank=True) is Verdict.GO_ON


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


@pytest.mark.parametrize(("status", "why"), [(0, "all ranks have finished"), (3, "the job has failed")])
def test_a_pod_says_how_its_job_has_ended(status, why) -> None:
    assert decide(JobView(pod=Pod(has_runners=False, runner_statuses=[status])), NOW_S).why == why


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
    # The journal must say which action was called off.
    assert decide(JobView(fault=is_past, given_up_status=75), NOW_S).ruling.action is Action.END


def test_only_the_scripts_failure_and_a_cancel_keep_a_job_from_its_requeue() -> None:
    statuses = {cause: status_for(cause, 3) for cause in Cause}
    assert statuses == dict.fromkeys(Cause, 75) | {Cause.SCRIPT: 3, Cause.CANCELLED: 143}
    assert status_for(Cause.SCRIPT, 0) == 1


@pytest.mark.parametrize(("returncode", "status"), [(0, 0), (3, 3), (-signal.SIGKILL, 137)])
def test_a_status_is_told_as_by_a_shell(returncode, status) -> None:
    assert shell_status(returncode) == status


def test_only_a_job_that_was_stopped_can_be_continued() -> None:
    assert [status for status in range(256) if can_be_continued(status)] == [75, 130, 143]
