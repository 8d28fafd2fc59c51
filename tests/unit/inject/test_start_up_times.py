"""A start-up's last file is told from the training's first, however close they are."""

from gridagent.inject.files.start_up_times import StartUpTimes, note_start_up, now_ns


def test_a_file_that_is_written_just_before_the_training_is_the_start_ups(tmp_path):
    began_ns = now_ns(str(tmp_path))
    (tmp_path / "port").write_text("29500")
    note_start_up(str(tmp_path), began_ns)
    (tmp_path / "log").write_text("step 1")
    times = StartUpTimes(str(tmp_path))
    assert times.has_written(str(tmp_path / "port"))
    assert not times.has_written(str(tmp_path / "log"))
