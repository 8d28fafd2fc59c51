"""A rollback keeps the script's later saves, and a dated output folder stays the job's."""

import os
import shutil
import time
import types

import pytest

from gridagent.inject.constants import SAVES_FOLDER
from gridagent.inject.files.guard import FILE_GUARD
from gridagent.inject.files.rules import FilePhase
from gridagent.inject.framework_saves.saves import RunSaves
from gridagent.train.rank.saved_files import LostSteps, SavedFiles


def test_later_saves_are_put_aside_also_by_the_next_process(tmp_path, monkeypatch):
    monkeypatch.setenv(SAVES_FOLDER, str(tmp_path))
    out = tmp_path / "out"
    for step in (10, 20):
        (out / f"checkpoint-{step}").mkdir(parents=True)
        (out / "last.pt").write_text(str(step))
        for path in (out / f"checkpoint-{step}", out / "last.pt", out):
            SavedFiles(0, 0).note(step, path)
    SavedFiles(0, 0).put_aside_after(15)
    assert sorted(os.listdir(out)) == ["checkpoint-10", "last.pt", "rolled-back-to-15"]
    assert sorted(os.listdir(out / "rolled-back-to-15")) == ["checkpoint-20", "last.pt"]

    (out / "checkpoint-20").mkdir()
    SavedFiles(0, 0).note(20, out / "checkpoint-20")
    SavedFiles(0, 0).put_aside_after(15)
    assert (out / "rolled-back-to-15/again/checkpoint-20").is_dir()


def test_a_repeated_save_removes_no_later_one_and_does_not_miss_what_is_gone(tmp_path, monkeypatch):
    monkeypatch.setenv(SAVES_FOLDER, str(tmp_path))
    saves = {step: tmp_path / "out" / f"checkpoint-{step}" for step in (10, 20, 30)}
    for step, folder in saves.items():
        (folder / "weights").mkdir(parents=True)
        SavedFiles(0, 0).note(step, folder)
    shutil.rmtree(saves[10])
    of_other_rank = SavedFiles(0, 1)
    of_other_rank.go_back(15)
    try:
        of_other_rank.at_boundary(20)
        os.remove(tmp_path / "gone")
        for folder in saves.values():
            shutil.rmtree(folder)
        assert [folder.exists() for folder in saves.values()] == [False, False, True]
        assert (saves[30] / "weights").is_dir()
        of_other_rank.at_boundary(21)
        with pytest.raises(FileNotFoundError):
            os.remove(tmp_path / "gone")
        of_other_rank.at_boundary(30)
        shutil.rmtree(saves[30])
        assert not saves[30].exists()
        of_other_rank.at_boundary(31)
        assert type(os.remove) is types.BuiltinFunctionType
    finally:
        of_other_rank.close()


@pytest.fixture
def repeating(tmp_path, monkeypatch):
    """A job that repeats the steps up to 20. It had made `eval-0` before them, and `epoch-3` in them."""
    monkeypatch.chdir(tmp_path)
    for folder in ("eval-0", "epoch-3/weights", "notes"):
        os.makedirs(folder)
    os.utime("eval-0", (0, 0))
    files = SavedFiles(0, 0)
    files.repeat(LostSteps(time.time() - 600, 20))
    yield files
    files.close()


def test_repeated_steps_pass_over_what_they_have_removed_made_and_moved_before(repeating, tmp_path):
    os.remove("weights-2.pt")
    (tmp_path / "weights-1.pt").unlink()
    os.remove("epoch-1/model.pt")
    shutil.rmtree("epoch-2")
    os.makedirs("epoch-3")
    os.mkdir("epoch-3/weights")
    os.rename("best-1", "notes")
    assert sorted(os.listdir()) == ["epoch-3", "eval-0", "notes"]


def test_repeated_steps_may_move_a_folder_to_the_same_place_again(repeating):
    os.makedirs("draft/new")
    os.rename("draft", "epoch-3")
    assert sorted(os.listdir()) == ["epoch-3", "eval-0", "notes"]
    assert os.listdir("epoch-3") == ["new"]


def test_repeated_steps_create_their_files_and_links_again_but_take_no_other(repeating, tmp_path):
    names = ("score-2.json", "best-2", "score-1.json", "task-2.lock", "score.json", "claim-2")
    for name in names:
        (tmp_path / name).write_text("first")
    os.utime("score-1.json", (0, 0))
    repeating.repeat(LostSteps(time.time() - 600, 20))
    with (tmp_path / "score-2.json").open("x") as file:
        file.write("second")
    os.symlink("score-2.json", "best-2")
    for name in ("score-2.json", "score-1.json", "task-2.lock", "score.json", "epoch-3"):
        with pytest.raises(FileExistsError), open(name, mode="x"):
            pass
    with pytest.raises(FileExistsError):
        os.open("claim-2", os.O_CREAT | os.O_EXCL, mode=0o600)
    assert [(tmp_path / name).read_text() for name in names] == ["second"] * 2 + ["first"] * 4


def test_a_continued_job_replaces_nothing_that_was_made_long_after_its_checkpoint(repeating, tmp_path):
    (tmp_path / "score-2.json").write_text("a person's")
    os.makedirs("draft/new")
    repeating.repeat(LostSteps(time.time() - 86400, 20))
    with pytest.raises(FileExistsError), open("score-2.json", "x"):
        pass
    with pytest.raises(OSError, match="not empty"):
        os.rename("draft", "epoch-3")
    assert ((tmp_path / "score-2.json").read_text(), os.listdir("epoch-3")) == ("a person's", ["weights"])


def test_repeated_steps_get_the_errors_that_they_got_the_first_time(repeating):
    for call, path in ((os.remove, "stop"), (os.mkdir, "eval-0"), (os.mkdir, "notes")):
        with pytest.raises((FileNotFoundError, FileExistsError)):
            call(path)
    os.remove("stop-0")
    with pytest.raises(FileNotFoundError):
        os.remove("stop-0")
    with pytest.raises(FileNotFoundError):
        os.rename("best-1", "best-2")


def test_leftovers_are_excused_below_the_guard_of_a_spare_and_until_the_job_is_past_them(repeating):
    FILE_GUARD.enter(FilePhase.WARM_UP)
    try:
        os.remove("weights-1.pt")
    finally:
        FILE_GUARD.release()
    repeating.at_boundary(21)
    os.remove("weights-2.pt")
    repeating.at_boundary(22)
    assert type(os.remove) is types.BuiltinFunctionType


def test_a_dated_folder_leads_to_the_jobs_unless_it_has_files_of_its_own(tmp_path):
    first, second, used = (tmp_path / f"run-2027-01-0{day}" for day in (1, 2, 3))
    for folder in (first / "checkpoint-5", second, used / "notes", tmp_path / "saves"):
        folder.mkdir(parents=True)
    RunSaves(str(tmp_path / "saves"), str(first)).add_own(5, str(first / "checkpoint-5"))
    for folder in (second, used):
        assert RunSaves(str(tmp_path / "saves"), str(folder)).newest(is_first_run=True)[1].step == 5
    assert second.resolve() == first
    assert os.listdir(used) == ["notes"]
