"""The console's metric history is bounded and preserves gaps."""

from msgspec.structs import replace

from gridctl.model.live import JobRow, NodeRow
from gridctl.tui.data.series import EVERY_S, GPUS_MAX, KEPT, POINTS_MAX, JobPoints, NodeFigures

ROW = NodeRow(name="n1", gpus=2, devices="..", temp_c=[50, 60], power_w=[600, 700], util_pct=[9, 99])
JOB = JobRow(name="llm", state="training", world_size=2, ranks=2, epoch=1, step=0, loss=1.0, step_s=0.5)
T0 = 1_000_000.0


def test_one_sample_every_ten_seconds_up_to_the_limit() -> None:
    figures = NodeFigures()
    for at in range(2 * KEPT):
        now_unix_s = T0 + at * EVERY_S
        figures.record(replace(ROW, temp_c=[at, None]), now_unix_s)
        figures.record(replace(ROW, temp_c=[200, 200]), now_unix_s + 1)
    history = figures.history_for(ROW, now_unix_s)
    assert history["temp_c"][0] == list(range(KEPT, 2 * KEPT))
    assert history["temp_c"][1] == [None] * KEPT
    assert history["power_w"] == [[600] * KEPT, [700] * KEPT]
    assert history["util_pct"][1] == [99] * KEPT


def test_values_carry_forward_except_across_a_gap() -> None:
    figures = NodeFigures()
    figures.record(ROW, T0)
    assert figures.history_for(ROW, T0 + 3 * EVERY_S)["temp_c"][0] == [50] * 4
    figures.record_gap(T0 + EVERY_S, T0 + 3 * EVERY_S)
    figures.record(replace(ROW, temp_c=[70, 70]), T0 + 3 * EVERY_S)
    assert figures.history_for(ROW, T0 + 3 * EVERY_S)["temp_c"][0] == [50, 50, None, 70]
    figures.record(ROW, T0 + 1e9)
    assert len(figures.history_for(ROW, T0 + 2e9)["temp_c"][0]) == KEPT


def test_history_restarts_when_gpus_clock_or_nodes_change() -> None:
    figures = NodeFigures()
    figures.record(ROW, T0)
    more = replace(ROW, gpus=4, temp_c=[1, 2, 3, 4])
    assert figures.history_for(more, T0)["temp_c"] == [[]] * 4
    figures.record(more, T0 + EVERY_S)
    assert figures.history_for(more, T0 + EVERY_S)["temp_c"] == [[1], [2], [3], [4]]
    assert figures.history_for(more, T0 + EVERY_S)["power_w"] == [[600], [700], [None], [None]]
    figures.record(more, T0 - EVERY_S)
    assert len(figures.history_for(more, T0 - EVERY_S)["temp_c"][0]) == 1
    figures.record(replace(ROW, name="n2", gpus=0), T0)
    assert figures.history_for(replace(ROW, name="n2", gpus=0), T0)["temp_c"] == []
    figures.record(replace(ROW, name="n3", gpus=10**9, temp_c=[-5, 10**6]), T0)
    wide = figures.history_for(replace(ROW, name="n3", gpus=10**9), T0)["temp_c"]
    assert (len(wide), wide[0], wide[1]) == (GPUS_MAX, [0], [0xFFFE])
    figures.keep({"n2"})
    assert figures.history_for(more, T0)["temp_c"] == [[]] * 4


def test_job_points_always_include_the_first_step() -> None:
    points = JobPoints(T0)
    for step in range(10 * POINTS_MAX):
        for _ in range(2):
            points.record(replace(JOB, step=step), T0 + step)
    assert len(points.points) <= POINTS_MAX
    assert points.points[0].step == 0
    assert points.points[-1].step == 10 * POINTS_MAX - 1
    assert points.since_unix_s == T0


def test_thinning_keeps_gaps_until_only_gaps_are_left() -> None:
    points = JobPoints(T0)
    points.record_gap(T0)
    assert points.points == []
    points.record(JOB, T0)
    points.record_gap(T0 + 1)
    for step in range(1, POINTS_MAX + 9):
        points.record(replace(JOB, step=step), T0 + 1 + step)
    assert points.points[1] == (T0 + 1, 0, None, None)
    for step in range(1, 3 * POINTS_MAX):
        points.record(replace(JOB, step=step, loss=None), T0 + 9999 + step)
    assert len(points.points) <= POINTS_MAX
    assert points.since_unix_s == points.points[0].t_unix_s > T0


def test_job_state_changes_are_recorded_as_events() -> None:
    points = JobPoints(T0)
    for at, row in enumerate(
        (JOB, replace(JOB, step=9), replace(JOB, step=5, epoch=2, state="standing"),
         replace(JOB, step=5, epoch=2, world_size=3))
    ):  # fmt: skip
        points.record(row, T0 + at)
    assert [text for _, text in points.events] == [
        "generation 1 -> 2, at step 5", "went back from step 9 to 5", "training -> standing, at step 5",
        "standing -> training, at step 5", "world size 2 -> 3",
    ]  # fmt: skip
