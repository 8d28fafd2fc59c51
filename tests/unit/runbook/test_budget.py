"""A budget decides the intervals of slots, snapshots and checkpoints, from what the ranks have measured."""

import subprocess
import sys
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.train.common.costs import GuardTime
from gridagent.wire import Cadence, Checkpointing, Costs, Protection, Replication, Saving, Schedule
from gridctl.config.files import load_policy
from gridctl.errors import ConfigError
from gridctl.home import Home
from gridctl.model.fleet import jobs
from gridctl.model.recovery.protection import ADVISED, CHECKPOINTS, SNAPSHOTS, Interval, Wanted
from gridctl.runbook import budget
from gridctl.runbook.protection import Measures, by_policy, change
from support.samples.runbook_world import fleet, rank

MEASURES = Measures(state_bytes=10**6, mtti_s=1e7)


def job_with(costs, step_s=1.0, cadence=None, buddy_node="", **more):
    replication = cadence and Replication("ab" * 8, cadence, buddy_node)
    protection = Protection(attempts=True, costs=costs, replication=replication, **more)
    ranks = {f"n{n + 1}": {"ranks": [rank(n, protection=protection, step_s_median=step_s)]} for n in range(3)}
    return jobs(fleet(**ranks).values())[0]


def cadence_for(job, value=ADVISED, share=0.01):
    request = change(job, SNAPSHOTS, Wanted(value, "", share), MEASURES)
    return request and request.cadence


@pytest.mark.parametrize(
    ("buddy", "sent_steps", "lag_steps", "text"),
    [
        ("n2", 2, 1, "no more"),
        ("n2", 2, 4, "up to 6 steps"),
        ("n2", 20, 3, "up to 23 steps"),
        ("n2", 98, 9, "up to 100 steps"),
        ("n2", 0, 0, "up to 100 steps"),
        ("", 0, 0, "the steps since a checkpoint"),
    ],
)
def test_a_lost_node_costs_what_has_not_reached_its_buddy(buddy, sent_steps, lag_steps, text):
    sent = {"sent_slot_steps": sent_steps, "sent_slot_lag_steps": lag_steps}
    job = job_with(Costs(), cadence=Cadence(100), buddy_node=buddy, mode="snapshot", slot_steps=2, **sent)
    assert budget.kill_loss(job).text == f"up to 3 steps (3.0 s), back to a slot; with its node, {text}"


def budget_in(folder, text):
    home = Home.at(str(folder))
    home.policy_file.write_text(text)
    return by_policy(load_policy(home), "llm", SNAPSHOTS, armed=True).budget


@pytest.mark.parametrize(
    ("auto", "line", "share"),
    [
        ('"unattended"', "", 0.01),
        ("true", "", 0.0),
        ("false", 'overhead = "2%"', 0.02),
        ('"unattended"', 'overhead = " .5 % "', 0.005),
        ('"unattended"', 'overhead = "off"', 0.0),
        ('"unattended"', "overhead = false", 0.0),
    ],
)
def test_only_unattended_has_a_budget_unasked(tmp_path, auto, line, share):
    assert budget_in(tmp_path, f"auto = {auto}\n[[protect]]\nsnapshots = 9\n{line}\n") == share


@pytest.mark.parametrize("value", ["1", "0.01", "true", '"1"', '"0%"', '"101%"', '"-1%"', '"nan%"', '"low"'])
def test_a_budget_that_is_no_percentage_is_an_error_with_its_line(tmp_path, value):
    with pytest.raises(ConfigError, match=r'(?s)policy\.toml.*2.*"1%"'):
        budget_in(tmp_path, f"[[protect]]\noverhead = {value}\n")


@pytest.mark.parametrize("step_s", [0.01, 1.0, 60.0])
def test_only_a_job_with_a_budget_gets_a_share_for_its_slots(step_s):
    job = job_with(Costs(step_s=0.004), step_s, slot_steps=0)
    assert cadence_for(job).is_budgeted
    assert cadence_for(job).slot_share == cadence_for(job, Interval(7)).slot_share > 0
    assert cadence_for(job, Interval(7), share=0.0) == Cadence(7)


def test_snapshots_leave_their_share_to_slots_that_replace_them_but_checkpoints_keep_theirs():
    def shares(slot_steps, node_count, **more):
        protection = Protection(attempts=True, costs=Costs(snapshot_s=0.1), slot_steps=slot_steps, **more)
        ranks = [rank(n, protection=protection, step_s_median=1.0) for n in range(3)]
        nodes = {f"n{n + 1}": {"ranks": ranks[n::node_count]} for n in range(node_count)}
        job = jobs(fleet(**nodes).values())[0]
        return [share(job, 0.01, goes_back=True) for share in (budget.snapshot_share, budget.saving_share)]

    assert shares(0, 1) == pytest.approx([0.0045, 0.0045])
    assert shares(3, 1) == pytest.approx([0.001, 0.0045])
    assert shares(3, 3) == pytest.approx([0.0045, 0.0045])
    assert shares(3, 3, sent_slot_steps=3) == pytest.approx([0.001, 0.0045])


def test_a_job_that_follows_its_written_interval_gets_no_new_order():
    ordered = cadence_for(job_with(Costs(step_s=0.0045), slot_steps=0), Interval(9))
    job = job_with(Costs(step_s=0.0045), cadence=ordered, slot_steps=1)
    assert cadence_for(job, Interval(9)) is None


def test_a_written_interval_is_kept_and_an_operators_setting_is_left_alone():
    costly = job_with(Costs(step_s=0.1), slot_steps=0)
    assert cadence_for(costly, Interval(7)) == Cadence(7, slot_share=budget.slot_share(costly, 0.01))
    assert cadence_for(costly, Cadence(7), share=0.0) == Cadence(7)


def test_ranks_of_an_earlier_release_get_no_order_that_they_would_drop():
    assert not cadence_for(job_with(None, sharded=True)).is_budgeted


@given(st.floats(1e-5, 1), st.floats(1e-3, 100), st.floats(1e-2, 60), st.floats(1e-3, 0.2))
def test_the_measured_cost_ends_within_the_budget(in_step_s, snapshot_s, step_s, share):
    costs = Costs(step_s=in_step_s, snapshot_s=snapshot_s, copy_s=snapshot_s)
    cadence = cadence_for(job_with(costs, step_s), share=share)
    costs = replace(costs, step_s=1e-9)
    job = job_with(costs, step_s, cadence)
    found = budget.overhead(job, share)
    assert found.total <= share
    assert "OVER" not in found.text
    assert cadence_for(job, share=share) is None
    assert budget.kill_loss(job).steps > cadence.memory_steps


def test_the_interval_is_the_shortest_that_the_budget_pays_for():
    job = job_with(Costs(snapshot_s=0.5, copy_s=1.0))
    share = budget.saving_share(job, 0.01, goes_back=True)
    steps = cadence_for(job).memory_steps
    assert 0.5 / steps <= share < 0.5 / (steps - 1)


def test_the_guards_count_and_leave_less_for_snapshots():
    cadence = Cadence(50)
    jobs_by_guards = {
        guards_s: job_with(Costs(step_s=1e-4, snapshot_s=0.02, guards_s=guards_s), 0.1, cadence)
        for guards_s in (0.0, 2e-4, 4e-3)
    }
    shares = [2 * budget.saving_share(job, 0.01, goes_back=True) for job in jobs_by_guards.values()]
    assert shares == pytest.approx([0.009, 0.007, 0.006])
    found = budget.overhead(jobs_by_guards[4e-3], 0.01)
    assert found.steps == pytest.approx(0.041)
    assert found.text.endswith("OVER the budget of 1 %, since its steps take only 100 ms")


def test_early_checkpoints_leave_most_of_the_budget_to_the_snapshots_that_a_kill_needs():
    def checkpoints_s(cadence):
        order = Checkpointing("ab" * 8, "default", "0" * 64, Schedule(every_s=9999.0))
        saving = Saving(order, step=5, stall_s=0.2, write_s=0.3, size_bytes=10**6)
        job = job_with(Costs(snapshot_s=0.2), cadence=cadence, saving=saving)
        return change(job, CHECKPOINTS, Wanted(ADVISED, "", 0.01), MEASURES).schedule.every_s

    assert checkpoints_s(Cadence(50)) == pytest.approx(3 * checkpoints_s(None), abs=3)


def test_costly_steps_still_leave_half_of_the_budget_to_the_snapshots_that_a_kill_needs():
    costs = Costs(snapshot_s=0.04, guards_s=2e-3)
    going_back = Cadence(500, overlaps=True)

    def job_saving_every(every_s):
        order = Checkpointing("ab" * 8, "default", "0" * 64, Schedule(every_steps=9, every_s=every_s))
        saving = Saving(order, step=5, stall_s=0.1, write_s=0.1, size_bytes=10**6)
        return job_with(costs, 0.1, going_back, saving=saving)

    schedule = change(job_saving_every(9999.0), CHECKPOINTS, Wanted(ADVISED, "", 0.01), MEASURES).schedule
    assert 0.04 / (0.1 * cadence_for(job_saving_every(schedule.every_s)).memory_steps) >= 0.005


def test_a_guard_that_has_lost_its_core_does_not_count_that_time():
    guards = GuardTime()
    guards.take_s(1)
    began_s = guards.now_s()
    waits_since_s = time.monotonic()
    subprocess.run([sys.executable, "-c", "sum(range(10**7))"], check=True)
    guards.count_since(began_s)
    assert guards.take_s(1) < (time.monotonic() - waits_since_s) / 2


def test_a_job_over_its_budget_says_why():
    assert budget.overhead(job_with(Costs()), 0.01) is None
    assert "OVER" not in budget.overhead(job_with(Costs(step_s=0.005)), 0.01).text
    assert budget.overhead(job_with(Costs(step_s=0.05)), 0.01).text == (
        "at least 5 % of the training time (steps 5 %); OVER the budget of 1 %,"
        " since its steps take only 1.0 s"
    )


def test_without_snapshots_a_kill_costs_the_steps_since_a_slot_or_else_a_checkpoint():
    def loss(**more):
        return budget.kill_loss(job_with(Costs(), cadence=Cadence(), mode="snapshot", **more))

    assert loss(slot_steps=0) is None
    assert loss(slot_steps=1).text.endswith("back to a slot; with its node, the steps since a checkpoint")
    assert loss(slot_steps=1, buddy_node="n2").text.endswith("the steps since a checkpoint")
    assert loss(slot_steps=1, buddy_node="n2", sent_slot_steps=4, sent_slot_lag_steps=2).node_steps == 6
