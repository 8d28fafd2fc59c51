"""When a launched job is over, and with which status."""

import signal

import pytest
from gridctl.launch.verdicts import (
    WITHOUT_RANKS_S,
    status_of,
    why_never_protected,
    why_notice_stops,
    why_stop,
)
from hypothesis import given
from hypothesis import strategies as st

from gridagent.wire.heartbeats import Member, RunnerExit

FINISHED, TERMINATED = RunnerExit(0, True, False), RunnerExit(75, False, True)
EXITS = st.builds(RunnerExit, st.sampled_from([0, 1, 75, 76, 137]), st.booleans(), st.booleans())


def node(**fields) -> Member:
    return Member(name="n", position=0, **fields)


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
    stop = why_stop(live, gone, world_size=2, unprotected=unprotected, without_ranks_s=0.0)
    assert (stop.status if stop else None) == status


def test_spares_alone_do_not_wait_for_ever() -> None:
    def stop(waited_s: float):
        return why_stop([node(idle=1)], [], world_size=2, unprotected="", without_ranks_s=waited_s)

    assert stop(WITHOUT_RANKS_S - 1) is None
    assert stop(WITHOUT_RANKS_S + 1).status == 75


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
    lost = [node(busy=1)]
    assert why_never_protected([node(idle=1)], lost).status == 75
    assert why_never_protected([node(busy=1, failure=(1.0, 1))], lost).status == 75
    assert why_never_protected([node(busy=1)], lost) is None
    assert why_never_protected([node(idle=1, has_roster=True)], lost) is None
    assert why_never_protected([node(busy=1, failure=(1.0, 1))], [node(idle=1)]) is None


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
    assert why_notice_stops(live, [], nodes_min) is None
    stop = why_notice_stops(live, ["told"], nodes_min)
    assert (stop and stop.status) == (75 if stops else None)
