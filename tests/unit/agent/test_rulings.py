"""The one rule for every unasked stop."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.job.evidence import rule, wait_s
from gridagent.job.timeouts import SILENCE_S
from gridagent.runner.restarts.checkpoints import lasting_name
from gridagent.runner.restarts.progress_tracker import ProgressTracker
from gridagent.wire.rulings import Action, Evidence, Ground, Wait

TIMES_S = st.floats(0, 1e5)
WAITS = st.builds(
    Wait,
    TIMES_S,
    collective_timeout_s=st.just(0.0) | TIMES_S,
    in_collective=st.booleans(),
    least_s=TIMES_S,
    repeats=st.integers(0, 9),
)


def on_silence(wait: Wait, **more):
    return rule(Action.RESTART, Evidence(Ground.SILENCE, "", wait=wait, **more))


@pytest.mark.parametrize("ground", ["exit", "stopped", "hardware", "deadlock", "bad state", "replaced"])
def test_proof_acts_at_once(ground) -> None:
    assert rule(Action.RESTART, Evidence(Ground(ground), "")).acts


@pytest.mark.parametrize("action", Action)
def test_a_node_that_is_not_heard_counts_only_while_the_job_is_blocked(action) -> None:
    unheard = Evidence(Ground.UNHEARD, "")
    assert not rule(action, unheard).acts
    assert rule(action, replace(unheard, is_blocked=True)).acts
    assert not rule(action, replace(unheard, is_blocked=True, has_progressed=True)).acts


@pytest.mark.parametrize("ground", [Ground.HIGH_LOSS, Ground.SLOWNESS])
def test_a_job_that_trains_is_only_reported_unless_that_is_allowed(ground) -> None:
    assert not rule(Action.ROLL_BACK, Evidence(ground, "")).acts
    assert rule(Action.ROLL_BACK, Evidence(ground, "", is_allowed=True)).acts


@given(WAITS)
def test_a_silence_outlasts_the_jobs_own_timeout_or_half_an_hour(wait) -> None:
    applies = wait.in_collective and wait.collective_timeout_s
    if (ruling := on_silence(wait)).acts:
        assert wait.seen_s > max(wait.collective_timeout_s, 0 if applies else SILENCE_S)
    else:
        assert on_silence(replace(wait, seen_s=wait.seen_s + ruling.due_in_s + 1)).acts
    assert wait_s(replace(wait, repeats=wait.repeats + 1)) == 2 * wait_s(wait)
    assert not on_silence(wait, has_progressed=True).acts


@given(WAITS)
def test_the_last_rank_and_a_job_without_restarts_are_only_reported(wait) -> None:
    for lasting in (replace(wait, is_finishing=True), replace(wait, can_restart=False)):
        assert (on_silence(lasting).acts, on_silence(lasting).due_in_s) == (False, None)


@given(WAITS, st.floats(1, 1e5), st.booleans())
def test_a_timeout_that_the_user_gives_is_kept(wait, given_s, is_finishing) -> None:
    wait = replace(wait, given_s=given_s, least_s=0.0, is_finishing=is_finishing)
    assert on_silence(wait).acts == (wait.seen_s > given_s)


def test_output_shows_that_a_rank_gets_on_only_where_nothing_better_is_known() -> None:
    for collectives, apart_s in ((7, 20.0), (-1, 0.0)):
        tracker = ProgressTracker()
        for now_s in range(21):
            tracker.observe(collectives, 0, 100 + now_s, now_s, now_s + 1.0)
        assert tracker.apart_s(20.0) == apart_s


def test_the_time_for_which_a_runner_was_suspended_does_not_count() -> None:
    tracker = ProgressTracker()
    for now_s in (0.0, 1.0, 2.0, 300.0, 301.0):
        tracker.observe(7, 0, 0, now_s, now_s)
    assert tracker.apart_s(301.0) == 3.0


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("out/2027-01-01/10-11-12/model.pt", "out/2027-01-02/09-00-59/model.pt", True),
        ("run_20270101_101112/last.ckpt", "run_20270101_111213/last.ckpt", True),
        ("out/model-1798841464.pt", "out/model-1798841999.pt", True),
        ("version_1/checkpoints/epoch=3.ckpt", "version_2/checkpoints/epoch=3.ckpt", True),
        ("out/checkpoint-200000/model.pt", "out/checkpoint-201000/model.pt", False),
        ("iter_0002000/rank0.pt", "iter_0003000/rank0.pt", False),
    ],
)
def test_the_time_of_its_start_makes_no_new_checkpoint(first, second, is_same) -> None:
    assert (lasting_name(first) == lasting_name(second)) == is_same


@pytest.mark.parametrize(
    ("collectives", "planned_unix_s", "progress_unix_s", "is_spared"),
    [
        (0, 100.0, 10.0, False),  # a child has printed throughout the hang
        (0, 10.0, 10.5, True),  # the first line since, which the monitor has yet to see
        (0, 100.0, 101.0, True),  # the training thread has joined that child
        (7, 100.0, 10.0, True),  # a collective counts, although the monitor hangs
    ],
)
def test_only_a_ranks_own_progress_calls_the_restart_of_a_hang_off(
    collectives, planned_unix_s, progress_unix_s, is_spared
) -> None:
    tracker = ProgressTracker()
    tracker.observe(collectives, 0, 500, 1.0, 101.0)
    assert tracker.has_broken_silence(planned_unix_s, progress_unix_s) is is_spared
    assert not tracker.has_broken_silence(101.0, progress_unix_s)
