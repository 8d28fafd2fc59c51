"""What counts as progress, on which the rulings rest."""

import pytest

from gridagent.runner.restarts.checkpoints import lasting_name
from gridagent.runner.restarts.progress_tracker import ProgressTracker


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
