"""When a launched job is over, and with which status."""

import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.job.decide import decide
from gridagent.job.ending import accepts, binds
from gridagent.job.timeouts import FIRST_ROSTER_S, WITHOUT_RANKS_S
from gridagent.job.view import JobView, LostBatchNode, Nodes, OwnNode, SilentHost
from gridagent.wire.heartbeats import Member, RunnerExit, Stop

FINISHED, TERMINATED = RunnerExit(0, True, False), RunnerExit(75, False, True)
EXITS = st.builds(RunnerExit, st.sampled_from([0, 1, 75, 76, 137]), st.booleans(), st.booleans())


def node(**fields) -> Member:
    return Member(name="n", position=0, **fields)


def status_in(view: JobView) -> int | None:
    decision = decide(view, 0.0)
    return decision.status if decision.is_end else None


def status_by(live, ordered=None, world_size=2, **fields) -> int | None:
    return status_in(JobView(ordered=ordered, nodes=Nodes(live=live, world_size=world_size, **fields)))


def status_of(exits) -> int | None:
    return status_by([node(exits=exits)], world_size=9)


@pytest.mark.parametrize(
    ("live", "gone", "unprotected", "status"),
    [
        ([node(busy=2)], [], "", None),
        ([node(busy=2, failure=(1.0, 9))], [], "", None),
        ([node(busy=2, failure=(1.0, 9))], [], "no controller", 9),
        ([node(busy=2, failure=(1.0, 137))], [], "no controller", 75),
        ([node(busy=2, failure=(1.0, 9), agent_problem="it fails")], [], "", 9),
        ([node(busy=1, failure=(2.0, 1)), node(busy=1, failure=(1.0, 9))], [], "no controller", 9),
        ([node(busy=1)], [node(busy=1)], "", None),
        ([node(busy=1)], [node(busy=1)], "no controller", None),
        ([node(busy=1, is_suspended=True)], [node(busy=1)], "no controller", 75),
        ([node(busy=1, failure=(1.0, 1))], [node(busy=1)], "no controller", 75),
        ([node(busy=1)], [node(exits=[TERMINATED], has_left=True)], "no controller", 75),
        ([node(busy=1)], [node(exits=[RunnerExit(0, False, True)], has_left=True)], "no controller", None),
        ([node(busy=2)], [node(idle=1)], "no controller", None),
        ([node(busy=1), node(exits=[RunnerExit(1, False, False, never_started=True)])], [], "", 1),
        ([node(busy=2), node(exits=[RunnerExit(1, False, False)])], [], "", None),
        ([node(busy=1), node(busy=1, signal=signal.SIGINT)], [], "", 130),
        ([node(busy=1), node(busy=1, signal=signal.SIGTERM)], [], "", None),
        ([node(exits=[FINISHED, FINISHED]), node(idle=1)], [], "", 0),
        ([node(exits=[FINISHED], busy=1)], [], "", None),
        ([node(exits=[FINISHED], idle=1, cut_short_attempt=0)], [], "", 75),
        ([node(exits=[FINISHED], idle=1, cut_short_attempt=0, attempt=1)], [], "", 0),
    ],
)
def test_the_launchers_end_only_what_no_controller_would_recover(live, gone, unprotected, status) -> None:
    assert status_by(live, unreplaced=gone, is_protected=not unprotected) == status


def test_spares_alone_do_not_wait_for_ever() -> None:
    assert status_by([node(idle=1)], without_ranks_s=WITHOUT_RANKS_S - 1) is None
    assert status_by([node(idle=1)], without_ranks_s=WITHOUT_RANKS_S + 1) == 75


def test_a_job_that_was_told_to_end_has_not_succeeded() -> None:
    assert status_of([]) == 75
    assert status_of([RunnerExit(0, False, True)]) == 75
    assert status_of([FINISHED, TERMINATED]) == 75
    assert status_of([FINISHED, RunnerExit(0, False, True)]) == 0  # the other was a spare


@given(st.lists(EXITS, max_size=5))
def test_a_rank_that_has_failed_by_itself_is_never_hidden(exits) -> None:
    failed = {one.status for one in exits if not one.was_signalled} - {0, 75}
    assert status_of(exits) in (failed or {0, 75})


def test_only_a_stalled_job_that_no_controller_has_seen_ends_for_a_lost_node() -> None:
    lost = [(node(busy=1), FIRST_ROSTER_S + 1)]
    assert status_by([node(idle=1)], lost=lost) == 75
    assert status_by([node(busy=1, failure=(1.0, 1))], lost=lost) == 75
    assert status_by([node(busy=1)], lost=lost) is None
    assert status_by([node(idle=1, has_roster=True)], lost=lost) is None
    assert status_by([node(busy=1, failure=(1.0, 1))], lost=[(node(idle=1), FIRST_ROSTER_S + 1)]) is None
    assert status_by([node(idle=1)], lost=[(node(busy=1), FIRST_ROSTER_S - 1)]) is None


@pytest.mark.parametrize(
    ("told", "others", "nodes_min", "stops"),
    [
        ({"busy": 1}, 1, 2, True),
        ({"busy": 1}, 2, 2, False),
        ({"busy": 1}, 1, 1, False),
        ({"idle": 1}, 1, 2, False),
    ],
    ids=["no spare", "a spare", "it can shrink", "it has no rank"],
)
def test_a_notice_to_one_node_stops_the_job_only_if_too_few_are_left(told, others, nodes_min, stops) -> None:
    live = [Member(name="told", position=9, signal=signal.SIGTERM, **told), *[node(busy=1)] * others]
    assert status_by(live, nodes_min=nodes_min) is None
    assert status_by(live, told_alone=["told"], nodes_min=nodes_min) == (75 if stops else None)


def test_a_persons_stop_overrules_a_requeue_but_not_a_success() -> None:
    asked = {"stop_request": "ann has stopped it"}
    assert status_by([node(busy=2)], **asked) == 143
    assert status_by([node(exits=[TERMINATED])], Stop(75, "preempted"), **asked) == 143
    assert status_by([node(exits=[FINISHED, FINISHED])], **asked) == 0


def test_a_job_ends_with_the_node_that_keeps_its_folder() -> None:
    live = [Member(name="host", position=0, busy=1, signal=signal.SIGTERM), node(busy=1)]
    assert status_by(live) is None
    assert status_by(live, host="host") == 75


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"silent_s": 20, "may_train": False}, None),
        ({"silent_s": 40, "may_train": False}, 75),
        ({"silent_s": 40}, None),
        ({"silent_s": 40, "may_train": False, "is_heard": True}, None),
        ({"silent_s": 40, "may_train": False, "has_finished": True}, None),
        ({"silent_s": 40, "may_train": False, "may_yet_save": True}, None),
        ({"silent_s": 200, "may_train": False, "may_yet_save": True}, 75),
    ],
)
def test_a_job_ends_for_its_batch_node_only_once_that_is_proved_lost(fields, status) -> None:
    assert status_by([node(busy=1)], batch_node=LostBatchNode(name="first", **fields)) == status


def test_a_node_that_trains_follows_no_order_that_rests_on_its_silence() -> None:
    nodes = Nodes(live=[node(idle=1)], world_size=2, without_ranks_s=WITHOUT_RANKS_S + 1)
    order = replace(decide(JobView(nodes=nodes), 0.0).stop, unheard=["n"])
    assert not binds(order, node(busy=1))
    assert binds(order, node(busy=1, is_suspended=True))
    assert binds(replace(order, unheard=["another"]), node(busy=1))
    assert not accepts(75, node(busy=1), is_stopping=False)
    assert accepts(0, node(busy=1), is_stopping=False)


@pytest.mark.parametrize(
    ("member", "fields", "status"),
    [
        (node(exits=[FINISHED]), {}, None),
        (node(exits=[FINISHED]), {"leaderless_s": 50}, 0),
        (node(exits=[TERMINATED]), {"leaderless_s": 50}, 75),
        (node(exits=[TERMINATED]), {"is_superseded": True}, 76),
        (node(exits=[TERMINATED], signal=signal.SIGTERM), {"is_told_alone": True}, 76),
        (node(exits=[TERMINATED]), {"lost_host": Stop(75, "")}, 75),
        (node(exits=[FINISHED]), {"lost_host": Stop(75, "")}, 0),
    ],
)
def test_a_node_without_runners_leaves_by_itself_only_if_no_leader_will_end_it(
    member, fields, status
) -> None:
    assert status_in(JobView(own_node=OwnNode(member=member, **fields))) == status


@pytest.mark.parametrize(
    ("silent_s", "has_bucket", "has_ranks", "is_blocked", "status"),
    [
        (9999, False, True, False, None),
        (20, False, True, True, 75),
        (20, False, False, True, None),
        (50, False, False, True, 75),
        (50, True, True, True, None),
        (200, True, True, True, 75),
    ],
)
def test_only_a_blocked_node_gives_up_on_its_host(
    silent_s, has_bucket, has_ranks, is_blocked, status
) -> None:
    host = SilentHost(
        name="h", silent_s=silent_s, has_bucket=has_bucket, has_ranks=has_ranks, is_blocked=is_blocked
    )
    assert status_in(JobView(host=host)) == status
