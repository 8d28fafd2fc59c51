"""The console's metric history is bounded and preserves gaps."""

from msgspec.structs import replace

from gridctl.model.display.live import JobRow
from gridctl.tui.data.series import POINTS_MAX, JobPoints

JOB = JobRow(name="llm", state="training", world_size=2, ranks=2, epoch=1, step=0, loss=1.0, step_s=0.5)
T0 = 1_000_000.0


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
