"""What holds for every decision, whatever else the view shows."""

import copy
import dataclasses
import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.job.decide import decide
from gridagent.job.decision import Verdict
from gridagent.job.timeouts import FENCE_S, GOSSIP_DELAY_S
from gridagent.job.view import (
    AllRanks,
    Cancel,
    JobView,
    Launcher,
    LostBatchNode,
    Nodes,
    OneRank,
    OwnNode,
    OwnRunner,
    PeerContact,
    Pod,
    PodRank,
    RankEnd,
    RankFailure,
    SilentHost,
    State,
    Watched,
)
from gridagent.wire.heartbeats import Member, RunnerExit, Stop
from gridagent.wire.rulings import Evidence, Ground
from gridagent.wire.runner import FolderNews, Peer, PeerReport

NOW_S, HOLD_S = 10_000.0, 600.0
#: On both sides of each timeout.
LENGTHS_S = st.sampled_from([0.0, 3.0, 12.0, 40.0, 130.0, 700.0, 9000.0])
MOMENTS_S = LENGTHS_S.map(lambda length_s: NOW_S - length_s)
FLAGS, COUNTS = st.booleans(), st.integers(0, 2)
FAILURES = st.sampled_from([1, 75, 76, 137])
SIGNALS = st.sampled_from([0, signal.SIGTERM, signal.SIGINT])


def some(kind, **fields):
    """Draw the given fields as given, and each other flag and length at random."""
    by_type = {bool: FLAGS, float: LENGTHS_S}
    drawn = {one.name: by_type[one.type] for one in dataclasses.fields(kind) if one.type in by_type}
    fields = {
        name: one if isinstance(one, st.SearchStrategy) else st.just(one) for name, one in fields.items()
    }
    return st.builds(kind, **drawn | fields)


def few(items):
    return st.lists(items, max_size=3)


def reports(states, attempts=COUNTS):
    return st.builds(PeerReport, st.just("a runner"), st.sampled_from(states), attempts, st.just(0))


def peers(report, vouched_s=MOMENTS_S):
    return some(PeerContact, peer=Peer("n2", "other", "n2", 1), vouched_s=vouched_s, report=report)


def running(**fields):
    return some(OwnRunner, report=PeerReport("own", "running", 0, 0), hold_s=HOLD_S, **fields)


def members(**fields):
    return st.builds(Member, name=st.sampled_from("ab"), position=COUNTS, has_roster=FLAGS, **fields)


UNFINISHED_REPORTS = reports([state for state in State if state != State.FINISHED])
#: A spare that is told to end exits with 0, and so may a script's signal handler.
UNFINISHED_EXITS = st.just(RunnerExit(0, False, True)) | st.builds(
    RunnerExit, FAILURES, st.just(False), FLAGS, FLAGS
)
MEMBERS = members(busy=COUNTS, idle=COUNTS, exits=few(UNFINISHED_EXITS), signal=SIGNALS, is_suspended=FLAGS)
ENDS = st.builds(RankEnd, FAILURES, MOMENTS_S, FLAGS)
#: Each part of a view, for a job in which no rank has finished.
UNFINISHED = {
    "cancel": some(Cancel, signal=signal.SIGTERM, is_unfinished=True, rank_status=st.none() | FAILURES),
    "runner": some(
        OwnRunner,
        report=UNFINISHED_REPORTS,
        launcher=st.sampled_from(Launcher),
        failure=st.none() | st.builds(RankFailure, FAILURES, FLAGS),
        peers=few(peers(st.none() | UNFINISHED_REPORTS)),
        is_borrowed=False,  # its status is not the job's
    ),
    "rank": some(OneRank, end=st.none() | ENDS, has_trained=True, others_status=st.none() | FAILURES),
    "ranks": some(
        AllRanks,
        world_size=2,
        ends=st.dictionaries(st.integers(0, 1), ENDS),
        alive_s=MOMENTS_S,
        answered_s=few(MOMENTS_S),
    ),
    "pod": some(Pod, signal=SIGNALS, runner_statuses=st.none() | FAILURES.map(lambda status: [0, status])),
    "nodes": some(Nodes, live=few(MEMBERS), world_size=2, unreplaced=few(MEMBERS), nodes_min=COUNTS),
    "own_node": some(OwnNode, member=MEMBERS, lost_host=st.sampled_from([None, Stop(75, "")])),
    "host": some(SilentHost, name="h"),
    "watched": some(Watched, has_finished=False),
}
VIEWS = st.builds(
    lambda part, **more: JobView(**part, **more),
    st.one_of(st.fixed_dictionaries({name: part}) for name, part in UNFINISHED.items()),
    ordered=st.sampled_from([None, Stop(0, ""), Stop(75, "")]),
    is_waiting_for_rank=FLAGS,
    fault=st.none() | st.builds(Evidence, st.sampled_from(Ground), st.just("")),
)


@pytest.mark.parametrize("name", UNFINISHED)
@given(data=st.data())
def test_a_job_succeeds_only_if_something_has_finished(name, data) -> None:
    decision = decide(JobView(**{name: data.draw(UNFINISHED[name])}), NOW_S)
    assert not (decision.is_end and decision.status == 0)


TRAINING = members(busy=st.integers(1, 2))
#: Each part of a view, for a job that trains while anything else may be silent for any time.
SILENT = {
    "runner": running(
        peers=few(peers(st.none() | reports(State, st.just(0)))),
        folder=st.none() | st.builds(FolderNews, MOMENTS_S, st.just(0)),
        is_blocked=False,
        is_suspended=False,
        suspended_s=0.0,
    ),
    "rank": some(OneRank, end=None),
    "nodes": some(
        Nodes,
        live=st.builds(
            lambda first, rest: [first, *rest], TRAINING, few(TRAINING | members(idle=st.just(1)))
        ),
        world_size=2,
        unreplaced=few(TRAINING),
        lost=few(st.tuples(TRAINING, LENGTHS_S)),
        batch_node=st.none() | some(LostBatchNode, name="first", may_train=True),
    ),
    "host": some(SilentHost, name="h", is_blocked=False),
    "fault": st.just(Evidence(Ground.UNHEARD, "")),
}


@pytest.mark.parametrize("name", SILENT)
@given(data=st.data())
def test_silence_alone_does_not_stop_a_job_that_trains(name, data) -> None:
    """The exception is a job's only node that has lost both its spares and its folder."""
    view = JobView(**{name: data.draw(SILENT[name])}, given_up_status=data.draw(st.sampled_from([0, 75])))
    assert decide(view, NOW_S).verdict is Verdict.GO_ON


AHEAD = peers(reports(State, st.just(1)), vouched_s=NOW_S - FENCE_S - 1)
REPLACED = {
    "a peer knows it": st.fixed_dictionaries({"runner": running(peers=st.tuples(peers(None), AHEAD))}),
    "the folder knows it": st.fixed_dictionaries({"runner": running(folder=FolderNews(0.0, 1))}),
    "another pod knows it": st.just(
        {"pod_rank": PodRank(newest_generation=1, outdated_s=GOSSIP_DELAY_S + 1), "cancel": None}
    ),
}


@pytest.mark.parametrize("case", REPLACED)
@given(view=VIEWS, data=st.data())
def test_a_replaced_rank_is_fenced_before_it_may_decide_an_end(case, view, data) -> None:
    decision = decide(dataclasses.replace(view, **data.draw(REPLACED[case])), NOW_S)
    assert (decision.verdict, decision.ruling.evidence.ground) == (Verdict.FENCE, Ground.REPLACED)


@given(VIEWS)
def test_nobody_ends_while_its_rank_is_yet_to_exit(view) -> None:
    assert not decide(dataclasses.replace(view, is_waiting_for_rank=True), NOW_S).is_end


@given(UNFINISHED["ranks"])
def test_nobody_waits_for_ever_for_ranks_that_are_silent(ranks) -> None:
    assert decide(JobView(ranks=ranks), NOW_S + 86_400).is_end


@given(VIEWS, VIEWS)
def test_the_same_view_gives_the_same_decision(view, another) -> None:
    before = copy.deepcopy(view)
    decision = decide(view, NOW_S)
    decide(another, NOW_S + 1)
    assert (view, decide(view, NOW_S)) == (before, decision)
