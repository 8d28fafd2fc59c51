"""What follows a bad loss: the steps are repeated, then a batch is skipped, and then a person is needed."""

import random

import pytest
from msgspec.structs import replace

from gridctl.errors import Refused
from gridctl.model.fleet import jobs
from gridctl.model.plans import Request
from gridctl.model.policy import Policy
from gridctl.model.recovery.divergence import LOSS_SPIKE, NAN_LOSS, Case, Divergence
from gridctl.model.recovery.fixes import PERSON, WAIT
from gridctl.model.recovery.protection import Protect
from gridctl.model.runbooks import RESTART, ROLLBACK
from gridctl.runbook import divergence, skipping
from support.samples.runbook_world import fleet

(JOB,) = jobs(fleet().values())


def bad(step, **more):
    known = {"kind": NAN_LOSS, "step": step, "good_step": step - 1, "since_unix_s": 0.0, "rank": 1}
    return Divergence(**known | more)


def case(*found, **more):
    return Case("i-1", list(found), 0.0, 0.0, **more)


def fix(*found, **more):
    return divergence.fix_of(case(*found, **more), JOB, can_restart=True)


def why_not(found, rollbacks_today=0, **table):
    policy = Policy(auto="unattended", protect=[Protect(**table)])
    return divergence.why_not_automatic(case(*found), fix(*found), policy, JOB.name, rollbacks_today)


def test_the_steps_are_repeated_first_and_the_batch_is_skipped_the_second_time():
    assert (fix(bad(31)).action, fix(bad(31)).before_step, fix(bad(31)).skips) == (RESTART, 31, None)
    assert fix(bad(31), has_gone_back=True).action == WAIT
    assert fix(bad(31), bad(31)).skips == [31]
    assert fix(bad(31), bad(35)).skips is None


def test_a_restart_after_a_spike_leaves_room_to_learn_the_usual_loss():
    assert fix(bad(300, kind=LOSS_SPIKE)).before_step < 299


def test_the_update_before_is_skipped_if_it_has_spoilt_the_weights():
    everywhere = bad(31, rank=-1)
    after_skip = bad(32, rank=-1, good_step=30, skips=[31])
    found = fix(everywhere, everywhere, after_skip)
    assert (found.skips, found.before_step) == ([30], 30)


def test_a_slow_rise_and_a_job_that_cannot_go_back_need_a_person():
    rise = bad(80, kind=LOSS_SPIKE, good_step=40)
    assert fix(rise, rise).action == PERSON
    assert divergence.fix_of(case(bad(31)), JOB, can_restart=False).action == PERSON


def test_a_skip_needs_the_policy_and_stays_within_its_cap():
    twice = [bad(31, skips=[7]), bad(31, skips=[7])]
    assert why_not(twice[:1]) == why_not(twice, divergence="skip") == ""
    assert 'divergence = "skip"' in why_not(twice)
    assert "skips_max" in why_not(twice, divergence="skip", skips_max=1)
    assert "within a day" in why_not(twice[:1], rollbacks_today=divergence.ROLLBACKS_A_DAY_MAX)


@pytest.mark.parametrize("seed", range(50))
def test_whatever_goes_wrong_the_rollbacks_end_and_go_back_to_before_each_new_skip(seed):
    pick, found, skips = random.Random(seed).choice, [], []
    while True:
        step = pick([step for step in range(30, 45) if step not in skips][:2])
        good_step = max(before for before in range(step) if before not in skips)
        found.append(bad(step, good_step=good_step, rank=pick([-1, 1]), skips=skips))
        if why_not(found, divergence="skip"):
            break
        chosen = fix(*found)
        assert all(chosen.before_step <= step for step in set(skips) ^ set(chosen.skips or skips))
        skips = skips if chosen.skips is None else chosen.skips
        assert len(found) <= divergence.ROLLBACKS_MAX


def test_a_request_to_skip_goes_back_far_enough_and_keeps_the_skips_that_are_in_the_state():
    request = skipping.checked(Request(runbook=ROLLBACK, skips=[40]))
    assert request.before_step == 40
    assert skipping.skips_after(request, [7, 35], from_step=30) == [7, 40]
    assert skipping.skips_after(replace(request, skips=None), [7, 35], from_step=30) == [7, 35]


@pytest.mark.parametrize(
    "request_", [Request(skips=[3]), Request(runbook=ROLLBACK, step=10, before_step=20)], ids=["swap", "both"]
)
def test_requests_that_contradict_themselves_are_refused(request_):
    with pytest.raises(Refused):
        skipping.checked(request_)


def test_a_skip_is_refused_after_its_step_and_for_ranks_that_cannot_skip():
    request = Request(runbook=ROLLBACK, skips=[31])
    with pytest.raises(Refused, match="--before 31"):
        list(skipping.blockers(request, JOB, from_step=35))
    with pytest.raises(Refused, match="cannot skip"):
        list(skipping.blockers(request, JOB, from_step=30))
