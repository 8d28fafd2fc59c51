"""When a launched job is over, and with which status."""

import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.job.decide import decide
from gridagent.job.ending import accepts, binds, is_ending
from gridagent.job.fence import is_pausing
from gridagent.job.timeouts import FIRST_ROSTER_S, WITHOUT_RANKS_S
from gridagent.job.view import JobView, LostBatchNode, Nodes, OwnNode, SilentHost
from gridagent.wire.heartbeats import Member, RunnerExit, Stop
from gridagent.wire.rulings import Action, Evidence, Ground, Ruling
from gridagent.wire.runner import End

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


def order_for(ground: Ground) -> Stop:
    """Return the order of a leader that has not heard the node "n"."""
    return Stop(75, "", Ruling(Action.END, Evidence(ground, ""), True), unheard=["n"])


UNPROTECTED = {"is_protected": False}
HAS_FAILED = {"busy": 1, "failure": (1.0, 9)}
CRASHED = RunnerExit(9, False, False)
NEEDS_PERSON = RunnerExit(75, False, False, end=End(75, "the data has changed", needs_person=True))
#: The live nodes of a job with two ranks, what else the leader knows, and the job's status. None: it goes on.
CASES = {
    "an order holds while ranks still run": ([node(busy=2)], {"ordered": Stop(3, "")}, 3),
    "an order holds once all have exited": ([node(exits=[TERMINATED])], {"ordered": Stop(3, "")}, 3),
    "a stop does not change an order under way": (
        [node(busy=2)],
        {"ordered": Stop(3, ""), "stop_request": "ann"},
        3,
    ),
    "a new leader keeps the order of the last": ([node(busy=1, stop=Stop(3, "")), node(busy=1)], {}, 3),
    "a new leader drops an order against a node that trains": (
        [Member(name="heard", position=1, stop=order_for(Ground.UNHEARD)), node(busy=1)],
        {},
        None,
    ),
    "no heartbeat has been read yet": ([], {}, None),
    "one node was told to end and is done": ([node(exits=[TERMINATED]), node(busy=1)], {}, None),
    "the terminal has closed": ([node(busy=2, signal=signal.SIGHUP)], {}, 129),
    "a person has quit": ([node(busy=2, signal=signal.SIGQUIT)], {}, 131),
    "all ranks have finished, and a replaced one hangs": (
        [node(exits=[FINISHED, FINISHED]), node(busy=1)],
        {},
        0,
    ),
    "all ranks have finished, and a replaced one has crashed": (
        [node(exits=[FINISHED, FINISHED, CRASHED])],
        {},
        0,
    ),
    "a signal has come after the ranks had finished": (
        [node(exits=[RunnerExit(143, True, True)] * 2)],
        {},
        0,
    ),
    "only a person can make it go on": ([node(busy=1), node(exits=[NEEDS_PERSON])], {}, 75),
    "a runner has exited well before it had a rank": (
        [node(busy=2), node(exits=[RunnerExit(0, False, False, never_started=True)])],
        {},
        None,
    ),
    "only spares are left after a crash": ([node(exits=[CRASHED], idle=1, cut_short_attempt=0)], {}, 9),
    "only spares are left after a rank has given up": (
        [node(exits=[FINISHED, RunnerExit(75, False, False)], idle=1)],
        {},
        75,
    ),
    "a rank has finished, but its runner was told to requeue": (
        [node(exits=[RunnerExit(75, True, False)])],
        {},
        75,
    ),
    "a rank was killed at the end, beside a spare that never ran": (
        [node(exits=[FINISHED], attempt=1, cut_short_attempt=1), node(idle=1)],
        {},
        75,
    ),
    "a lost node blocks the ranks, beside a spare": (
        [node(busy=1, is_suspended=True), node(idle=1)],
        UNPROTECTED | {"unreplaced": [node(busy=1)]},
        75,
    ),
    "a node has left with a rank and a spare": (
        [node(busy=1)],
        UNPROTECTED | {"unreplaced": [node(exits=[RunnerExit(0, False, True), TERMINATED], has_left=True)]},
        75,
    ),
    "a spare has seen the training end": ([node(exits=[RunnerExit(0, False, False)])], {}, 0),
    "a failure may be due to a node that is not heard": (
        [node(**HAS_FAILED), node(busy=1)],
        UNPROTECTED | {"may_lack_node": True},
        None,
    ),
    "a failure may be due to a node that was told to end": (
        [node(**HAS_FAILED), node(busy=1, signal=signal.SIGTERM)],
        UNPROTECTED,
        None,
    ),
    "a failure while a rank is missing is not the script's": ([node(**HAS_FAILED)], UNPROTECTED, 75),
    "a failure after a rank has given up is not the script's": (
        [node(**HAS_FAILED), node(exits=[RunnerExit(75, False, False)])],
        UNPROTECTED,
        75,
    ),
    "a failure after a rank has left is not the script's": (
        [node(**HAS_FAILED), node(exits=[RunnerExit(76, False, False)])],
        UNPROTECTED,
        75,
    ),
    "a runner has crashed without a controller": ([node(busy=1), node(exits=[CRASHED])], UNPROTECTED, 9),
    "a runner was told to end without a controller": (
        [node(busy=1), node(exits=[TERMINATED])],
        UNPROTECTED,
        None,
    ),
    "a failure of an earlier attempt is left behind": (
        [node(**HAS_FAILED), node(busy=2, attempt=1)],
        UNPROTECTED,
        None,
    ),
    "a failure counts if the newest attempt lacks that rank": (
        [node(**HAS_FAILED), node(busy=1, attempt=1)],
        UNPROTECTED,
        9,
    ),
    "a lost node is left to the controller": ([node(**HAS_FAILED)], {"unreplaced": [node(busy=1)]}, None),
    "a lost spare blocks nobody": (
        [node(busy=2, is_suspended=True)],
        UNPROTECTED | {"unreplaced": [node(idle=1)]},
        None,
    ),
    "a live spare does not show that the job is blocked": (
        [node(busy=1), node(idle=1)],
        UNPROTECTED | {"unreplaced": [node(busy=1)]},
        None,
    ),
    "a node that is only silent has not left": (
        [node(busy=1)],
        UNPROTECTED | {"unreplaced": [node(exits=[TERMINATED])]},
        None,
    ),
    "all nodes were told to end with the host, and save": (
        [node(busy=2, signal=signal.SIGTERM)],
        {"host": "n"},
        None,
    ),
    "a guest was told to end, and the host stays": (
        [Member(name="guest", position=1, busy=1, signal=signal.SIGTERM), node(busy=1)],
        {"host": "n"},
        None,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_leader(case) -> None:
    live, fields, status = CASES[case]
    assert status_by(live, **fields) == status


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
    assert status_by([node(idle=1, has_roster=True), node(idle=1)], lost=lost) is None
    assert status_by([node(busy=1, failure=(1.0, 1))], lost=[(node(idle=1), FIRST_ROSTER_S + 1)]) is None
    assert status_by([node(idle=1)], lost=[(node(busy=1), FIRST_ROSTER_S - 1)]) is None


def test_the_lost_node_of_the_newest_attempt_is_named() -> None:
    lost = [(Member(name=f"n{at}", position=at, busy=1, attempt=at), FIRST_ROSTER_S + 1) for at in (0, 1)]
    decision = decide(JobView(nodes=Nodes(live=[node(idle=1)], world_size=2, lost=lost)), 0.0)
    assert decision.why.startswith("n1 was lost")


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
        ({"silent_s": 40, "may_train": False, "has_controller": False}, None),
        ({"silent_s": 200, "may_train": False, "has_controller": False}, 75),
    ],
)
def test_a_job_ends_for_its_batch_node_only_once_that_is_proved_lost(fields, status) -> None:
    assert status_by([node(busy=1)], batch_node=LostBatchNode(name="first", **fields)) == status


def test_one_blocked_node_proves_the_batch_node_lost_but_a_spare_does_not() -> None:
    lost = LostBatchNode(name="first", silent_s=40)
    assert status_by([node(busy=1), node(busy=1, is_suspended=True)], batch_node=lost) == 75
    assert status_by([node(busy=1), node(idle=1)], batch_node=lost) is None


def test_a_node_that_trains_follows_no_order_that_rests_on_its_silence() -> None:
    nodes = Nodes(live=[node(idle=1)], world_size=2, without_ranks_s=WITHOUT_RANKS_S + 1)
    order = replace(decide(JobView(nodes=nodes), 0.0).stop, unheard=["n"])
    assert not binds(order, node(busy=1))
    assert binds(order, node(busy=1, is_suspended=True))
    assert binds(replace(order, unheard=["another"]), node(busy=1))
    assert not accepts(75, node(busy=1), is_stopping=False)
    assert accepts(0, node(busy=1), is_stopping=False)


def test_an_order_that_rests_on_proof_or_a_person_binds_a_node_that_was_not_heard() -> None:
    assert binds(order_for(Ground.EXIT), node(busy=1))
    assert binds(Stop(143, "", unheard=["n"]), node(busy=1))


def test_an_order_is_passed_on_whole() -> None:
    """Without its ruling and the unheard nodes, it would bind a node that trains."""
    order = order_for(Ground.UNHEARD)
    assert decide(JobView(ordered=order), 0.0).stop == order
    assert decide(JobView(), 0.0).stop is None


def test_a_node_that_will_not_train_on_accepts_any_status() -> None:
    assert accepts(75, node(busy=1), is_stopping=True)
    assert accepts(75, node(busy=1, is_suspended=True), is_stopping=False)
    assert accepts(75, node(busy=1, signal=signal.SIGTERM), is_stopping=False)


def test_the_whole_job_ends_only_if_no_node_would_go_on() -> None:
    told = node(busy=1, signal=signal.SIGTERM)
    assert is_ending([told, node(exits=[TERMINATED])])
    assert not is_ending([told, node(busy=1)])
    assert not is_ending([told, node(idle=1)])


def test_a_job_pauses_only_if_all_its_ranks_are_seen_and_one_may_pause() -> None:
    pausing = node(sound=1, pauses_of=2)
    assert is_pausing([pausing, node(sound=1)])
    assert not is_pausing([pausing, node(busy=1)])
    assert not is_pausing([node(sound=2)])
    assert not is_pausing([])
    assert is_pausing([node(sound=1, pauses_of=1)])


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
        (node(exits=[FINISHED, TERMINATED]), {"lost_host": Stop(75, "")}, 75),
        (node(), {"lost_host": Stop(75, "")}, 75),
        (node(exits=[TERMINATED], signal=signal.SIGTERM), {}, None),
        (node(exits=[TERMINATED]), {"is_told_alone": True}, None),
        (node(exits=[TERMINATED], stop=Stop(3, "")), {"leaderless_s": 50}, 3),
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
