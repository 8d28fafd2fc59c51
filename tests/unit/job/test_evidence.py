"""The one rule for every unasked stop."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.job.evidence import blocked_after_s, rule, wait_s
from gridagent.job.timeouts import SAMPLING_S, SILENCE_S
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


SILENCES = {
    "nothing is known of the job": ({}, 1800),
    "in a collective, whose timeout is unknown": ({"in_collective": True}, 1800),
    "in a collective, just after its timeout": ({"in_collective": True, "collective_timeout_s": 60}, 75),
    "outside a collective, a short timeout does not run": ({"collective_timeout_s": 60}, 1800),
    "outside a collective, a long timeout is respected": ({"collective_timeout_s": 7200}, 7215),
    "the job has paused for longer before": ({"least_s": 3600}, 3600),
    "the third hang with the same stacks": ({"repeats": 2}, 4 * 1800),
    "the user's timeout is not doubled": ({"given_s": 60, "repeats": 2}, 60),
    "the user's timeout gives way to the job's pauses": ({"given_s": 60, "least_s": 90}, 90),
    "the user's timeout holds without a restart left": ({"given_s": 60, "can_restart": False}, 60),
}


@pytest.mark.parametrize("case", SILENCES)
def test_a_silent_job_is_restarted_when_its_countdown_ends(case) -> None:
    fields, due_s = SILENCES[case]
    early, late = (on_silence(Wait(seen_s, **fields)) for seen_s in (due_s - 1, due_s + 1))
    assert (early.acts, early.due_in_s) == (False, 1)
    assert (late.acts, late.due_in_s) == (True, None)


@pytest.mark.parametrize("ground", ["exit", "hardware", "bad state", "replaced", "wanted"])
def test_progress_does_not_disprove_what_has_happened(ground) -> None:
    assert rule(Action.RESTART, Evidence(Ground(ground), "", has_progressed=True)).acts


@pytest.mark.parametrize(("step_s", "after_s"), [(0, 10), (1, 10), (60, 2 * 60 + SAMPLING_S)])
def test_a_job_is_blocked_after_ten_seconds_or_two_steps(step_s, after_s) -> None:
    assert blocked_after_s(step_s) == after_s
