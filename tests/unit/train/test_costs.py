"""What a rank takes its snapshots to cost."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.train.common.costs import SnapshotCosts, WholeSteps


def measured(*snapshots: tuple[float, float]) -> SnapshotCosts:
    """Return the costs of a rank whose first step ends at 0. Each snapshot is its end and its cost."""
    costs = SnapshotCosts()
    costs.step_ended(0.0)
    for now_s, cost_s in snapshots:
        costs.step_ended(now_s)
        costs.add(cost_s, 2 * cost_s, now_s)
    return costs


def test_a_disturbance_costs_what_its_steps_take_beyond_the_usual_one():
    steps = WholeSteps()
    for now_s in range(30):
        steps.step_ended(float(now_s))
    steps.disturb()
    steps.step_ended(30.5)
    steps.step_ended(31.75)
    assert (steps.take_delay_s(), steps.take_delay_s()) == (0.75, None)


def test_neither_the_cold_snapshot_nor_one_alone_gives_a_figure():
    assert measured((2, 9.0), (7, 0.3)).cost_s == 0.0
    costs = measured((2, 9.0), (7, 0.3), (12, 0.2))
    assert (costs.cost_s, costs.copy_s) == (0.2, 0.6)


def test_one_snapshot_after_the_warm_up_corrects_the_figure():
    costs = measured((2, 0.5), (7, 0.4), (10, 0.35), (12, 0.38))
    assert [now_s for now_s in range(13, 100) if costs.asks_for_snapshot(now_s)] == [30]
    costs.add(0.09, 0.2, 31.0)
    assert costs.cost_s == 0.09


def test_one_disturbed_snapshot_after_the_warm_up_does_not_spoil_it():
    assert measured((2, 0.5), (7, 0.1), (12, 0.09), (31, 0.4)).cost_s == 0.09


@pytest.mark.parametrize("every_s", [2, 7, 9, 16, 600])
def test_frequent_or_rare_snapshots_need_no_further_one(every_s):
    costs = measured()
    for now_s in range(1, 2000):
        if not now_s % every_s:
            costs.add(0.1, 0.2, now_s)
        assert not costs.asks_for_snapshot(now_s)


@given(st.lists(st.tuples(st.floats(0.1, 40), st.floats(0.001, 5)), max_size=12))
def test_a_rank_asks_at_most_once_and_reports_a_cost_that_it_has_measured(snapshots):
    costs, now_s, asked = measured(), 0.0, 0
    for gap_s, cost_s in snapshots:
        now_s += gap_s
        asked += costs.asks_for_snapshot(now_s) + costs.asks_for_snapshot(now_s)
        costs.add(cost_s, cost_s, now_s)
    assert asked <= 1
    assert costs.cost_s in ([cost_s for _, cost_s in snapshots[1:]] if len(snapshots) > 2 else [0.0])
