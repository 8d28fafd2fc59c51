"""A rank that goes back to a save leaves the files that an undisturbed one does, or at least loses none."""

import contextlib
import gzip
import logging
import mmap
import os
import random
import shutil
import subprocess
import sys
import threading
import time
import types
from pathlib import Path

import pytest

from gridagent.inject.constants import JOB_ID, SAVES_ARE_LOCAL, SAVES_FOLDER
from gridagent.inject.files.guard import FILE_GUARD
from gridagent.inject.files.opened_files import OPENED_FILES
from gridagent.inject.files.rules import FilePhase
from gridagent.train.rank import appended_files
from gridagent.train.rank.written_files import WrittenFiles
from support.marks import in_rotation


class Rank:
    """What a session does for the files of its rank."""

    def __init__(self, rank=0, *, is_first=True):
        self.step = 0
        self.files = WrittenFiles(0, rank, lambda: self.step)
        if is_first:
            self.files.begin()

    def end_step(self):
        self.step += 1
        self.files.at_boundary()

    def save(self):
        return self.step, {entry.name: entry for entry in self.files.save()}, time.time()

    def go_back(self, saved, *, is_after_block=False):
        self.step, entries, saved_unix_s = saved
        self.files.loaded(entries, saved_unix_s)
        self.files.commit(is_after_block=is_after_block)
        assert not self.files._guard.failure


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that makes a `Rank` of a launched job, which runs in the present folder."""
    for name in ("job/saves", "out"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.setenv(SAVES_FOLDER, str(tmp_path / "job/saves"))
    monkeypatch.chdir(tmp_path / "out")
    OPENED_FILES.watch()
    made = []
    yield lambda *args, **kwargs: made.append(Rank(*args, **kwargs)) or made[-1]
    for rank in made:
        rank.files.close()
    OPENED_FILES.stop()
    FILE_GUARD.release()
    assert {type(open), type(os.rename), type(os.remove)} == {types.BuiltinFunctionType}


def add(name, text, mode="a"):
    with open(name, mode) as file:
        file.write(text)


def kept_aside(name):
    return "".join(file.read_text() for file in Path("../job/cut-rows").glob(f"{name}.*"))


def tree():
    return {str(path): path.read_bytes() for path in Path().rglob("*") if path.is_file()}


# ------------------------------------------------------------------------------------ against a twin

_WRITTEN_NS = iter(range(10**18, 2 * 10**18, 10**9))


def write(name, text):
    """Real saves lie further apart than a tick of the file system's clock."""
    Path(name).write_text(text)
    os.utime(name, ns=(next(_WRITTEN_NS),) * 2)


def chain(text):
    for source, target in (("old-1", "old-2"), ("new", "old-1")):
        if os.path.exists(source):
            os.replace(source, target)
        yield
    write("new", text)


def unchecked(text):
    os.rename("latest", "previous")
    yield
    write("latest.tmp", text)
    yield
    Path("latest.tmp").replace("latest")


def removing_first(text):
    if os.path.exists("second"):
        os.remove("second")
    yield
    if os.path.exists("best"):
        os.rename("best", "second")
    yield
    write("best", text)


def folders(text):
    shutil.rmtree("before", ignore_errors=True)
    yield
    shutil.move("last", "before")
    yield
    os.mkdir("last")
    yield
    write("last/weights", text)


def with_backup(text):
    os.rename("state", "state.bak")
    yield
    write("state", text)
    yield
    os.remove("state.bak")


def borrowing(text):
    os.rename("settings", "settings.kept")
    yield
    write("settings", text)
    yield
    os.replace("settings.kept", "settings")


ROTATIONS = (chain, unchecked, removing_first, folders, with_backup, borrowing)


class Script:
    """Each `yield` is a moment at which it may die."""

    def __init__(self, rotation, every):
        self.rotation = rotation
        self.every = every
        self.kept = [open("table.csv", "w"), open("kept.txt", "a")]  # noqa: SIM115
        self.kept[0].write("step\n")

    def run_step(self, step):
        for file in self.kept:
            file.write(f"{step}é\n" * (step % 3))
            yield
            if step % 2:
                file.flush()
        if step % 4 != 3:
            add("reopened.jsonl", f"{step}\n")
        yield
        for turn in range(2 if step % 5 == 0 else 1) if step % self.every == 0 else ():
            yield from self.rotation(f"{step} {turn}")
            yield

    def close(self, *, is_killed=False):
        for file in self.kept:
            if is_killed:
                with open(os.devnull, "wb") as nowhere:
                    os.dup2(nowhere.fileno(), file.fileno())
            file.close()


def first_files():
    os.mkdir("last")
    for name in ("latest", "state", "settings", "last/weights"):
        write(name, f"first {name}")


@pytest.mark.parametrize("rotation", ROTATIONS)
@pytest.mark.parametrize("seed", [0, 31, 37, *in_rotation(*range(1, 31), *range(38, 60))])
def test_after_any_faults_the_files_are_those_of_an_undisturbed_run(start, tmp_path, rotation, seed):
    chance = random.Random(f"{rotation.__name__} {seed}")
    steps = 16
    every = chance.choice((1, 2, 3))
    (tmp_path / "twin").mkdir()
    os.chdir(tmp_path / "twin")
    first_files()
    script = Script(rotation, every)
    twin = []
    for step in range(steps):
        list(script.run_step(step))
        for file in script.kept:
            file.flush()
        twin.append(tree())
    script.close()

    os.chdir(tmp_path / "out")
    first_files()
    script = Script(rotation, every)
    rank = start()
    saves = []
    reached = 0
    faults = 0
    while rank.step < steps:
        may_die = saves and faults < 6 and rank.step < steps - 1
        if any(may_die and chance.random() < 0.06 for _ in script.run_step(rank.step)):
            faults += 1
            reached = max(reached, rank.step)
            del saves[max(1, len(saves) - chance.choice((0, 0, 1))) :]
            if chance.random() < 0.5:
                script.close(is_killed=True)
                rank.files.close()
                FILE_GUARD.enter(FilePhase.WARM_UP)
                script = Script(rotation, every)
                rank = start(is_first=False)
                add("reopened.jsonl", "warming up\n")
            rank.go_back(saves[-1])
            FILE_GUARD.release()
            continue
        rank.end_step()
        if rank.step == 2 or (saves and chance.random() < 0.4):
            saves.append(rank.save())
        if rank.step > reached:  # it has caught up
            for file in script.kept:
                file.flush()
            assert tree() == twin[rank.step - 1]
    script.close()


# ------------------------------------------------------------------------------------ appended files


def test_what_is_cut_off_is_kept_and_named_once(start, capsys):
    rank = start()
    add("log", "1\n")
    saved = rank.save()
    for lost in ("2\n3", "2\n"):
        add("log", lost)
        rank.go_back(saved)
    assert (tree(), kept_aside("log")) == ({"log": b"1\n"}, "2\n32\n")
    assert capsys.readouterr().err.count("cut-rows/log.") == 1


def test_nothing_is_cut_before_the_commit_or_without_a_place_for_the_rest(start):
    rank = start()
    add("log", "1\n")
    saved = rank.save()
    add("log", "2\n")
    rank.files.loaded(*saved[1:])
    rank.files.loaded(None)
    rank.files.commit(is_after_block=False)
    Path("../job/cut-rows").touch()
    rank.go_back(saved)
    assert Path("log").read_text() == "1\n2\n"


def replaced():
    add("new", "1\n2\n", "w")
    os.replace("new", "log")
    yield


def rewritten():
    add("log", "7\n8\n", "w")
    yield


def emptied():
    add("log", "", "w")
    yield


def linked():
    os.link("log", "copy")
    yield


def written_much_later():
    os.utime("log", (time.time() + 7200,) * 2)
    yield


def mapped():
    with open("log", "rb") as file:
        mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    with mapping:
        yield


def output_of_a_child():
    descriptor = os.open("log", os.O_WRONLY | os.O_APPEND)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=descriptor):
        os.close(descriptor)
        yield


@pytest.mark.parametrize(
    "happens", [replaced, rewritten, emptied, linked, written_much_later, mapped, output_of_a_child]
)
def test_a_file_stays_if_it_has_not_just_grown_by_the_ranks_rows(start, happens):
    rank = start()
    add("log", "1\n")
    saved = rank.save()
    add("log", "2\n")
    with contextlib.contextmanager(happens)():
        before = tree()
        rank.go_back(saved)
        assert tree() == before


@contextlib.contextmanager
def by_logging():
    with contextlib.closing(logging.FileHandler("log")) as handler:
        yield lambda text: handler.emit(logging.makeLogRecord({"msg": text}))


@contextlib.contextmanager
def by_a_tee():
    with (
        open("log", "a") as file,
        contextlib.redirect_stderr(types.SimpleNamespace(files=[sys.stderr, file])),
    ):
        yield file.write


@contextlib.contextmanager
def by_gzip():
    def write_member(text):
        with gzip.open("log", "at") as file:
            file.write(text)

    yield write_member


@contextlib.contextmanager
def by_a_compressor():
    with open("log", "ab") as file, gzip.GzipFile(fileobj=file, mode="w") as packed:
        yield lambda text: (packed.write(text.encode()), packed.flush())


@contextlib.contextmanager
def by_a_reader_too():
    yield lambda text: add("log", text, "a+")


@contextlib.contextmanager
def by_a_library():
    library = {"__name__": "tracker"}
    code = "def add(text):\n with open('log', 'a') as file: file.write(text)"
    exec(compile(code, "/env/site-packages/tracker.py", "exec"), library)
    yield library["add"]


@contextlib.contextmanager
def by_a_thread():
    def in_thread(text):
        thread = threading.Thread(target=add, args=("log", text))
        thread.start()
        thread.join()

    yield in_thread


@pytest.mark.parametrize(
    "writer", [by_logging, by_a_tee, by_gzip, by_a_compressor, by_a_reader_too, by_a_library, by_a_thread]
)
def test_a_file_stays_unless_only_the_scripts_plain_rows_are_in_it(start, writer):
    rank = start()
    with writer() as write_row:
        write_row("1\n")
        add("log", "own\n")
        saved = rank.save()
        write_row("2\n")
        add("log", "own\n")
        before = tree()
        rank.go_back(saved)
        assert tree()["log"].startswith(before["log"])
    assert not kept_aside("log")


def test_a_file_stays_if_another_rank_or_anybody_else_has_written_it(start):
    other = start(1)
    add("shared", "of rank 1\n")
    other.save()
    rank = start(0)
    for name in ("shared", "noted", "own"):
        add(name, "1\n")
    rank.save()
    subprocess.run("echo note >> noted", shell=True, check=True)
    rank.save()
    add("noted", "2\n")
    saved = rank.save()
    for name in ("shared", "noted", "own"):
        add(name, "lost\n")
    rank.go_back(saved)
    assert [name for name, content in tree().items() if b"lost" not in content] == ["own"]


def test_a_file_is_cut_although_an_idle_rank_and_a_forked_worker_hold_it(start):
    with open("log", "a") as idle:
        start(1).save()
    assert idle.closed
    with open("log", "a") as file:
        rank = start(0)
        file.write("1\n")
        saved = rank.save()
        reading, writing = os.pipe()
        if not (worker := os.fork()):
            os.close(writing)
            os.read(reading, 1)
            os._exit(0)
        try:
            file.write("2\n")
            rank.go_back(saved)
        finally:
            os.close(writing)
            os.close(reading)
            os.waitpid(worker, 0)
    assert Path("log").read_text() == "1\n"


@pytest.mark.parametrize("differs", ["job", "rank", "release", "nodes"])
def test_a_save_cuts_nothing_for_another_job_or_rank_or_without_a_shared_folder(start, monkeypatch, differs):
    if differs == "nodes":
        monkeypatch.setenv(SAVES_ARE_LOCAL, "1")
    rank = start()
    add("log", "1\n")
    step, entries, saved_unix_s = rank.save()
    add("log", "2\n")
    if differs == "job":
        monkeypatch.setenv(JOB_ID, "another")
    later = start(int(differs == "rank"), is_first=False)
    later.go_back((step, {} if differs == "release" else entries, saved_unix_s))
    assert Path("log").read_text() == "1\n2\n"


@pytest.mark.parametrize(("is_after_block", "left"), [(True, "1\n2\n"), (False, "1\n")])
def test_a_row_after_end_step_stays_if_the_rank_will_not_write_it_again(start, is_after_block, left):
    rank = start()
    add("log", "1\n")
    saved = rank.save()
    add("log", "2\n")
    rank.files.block_ended()
    add("log", "3\n")
    rank.go_back(saved, is_after_block=is_after_block)
    assert Path("log").read_text() == left


def test_on_a_slow_file_system_a_save_takes_the_length_from_the_handle(start, monkeypatch):
    monkeypatch.setattr(appended_files, "_SLOW_S", 0.0)
    monkeypatch.setattr(appended_files, "_SLOW_SHARE", 1e-9)
    rank = start()
    with open("log", "w") as file:
        for row in "123":
            file.write(row)
            saved = rank.save()
        file.write("lost")
        rank.go_back(saved)
        file.write("4")
    assert (Path("log").read_text(), kept_aside("log")) == ("1234", "lost")


# ------------------------------------------------------------------------------------ renames


@pytest.mark.parametrize("lost_rows", ["", "3\n"])
def test_a_log_that_is_rotated_again_keeps_its_earlier_rows(start, lost_rows):
    rank = start()
    add("log", "1\n")
    saved = rank.save()
    add("log", "2\n")
    os.rename("log", "log.1")
    if lost_rows:
        add("log", lost_rows)
    rank.go_back(saved)
    add("log", "2\n")
    os.rename("log", "log.1")
    assert Path("log.1").read_text() == "1\n2\n"


def test_a_job_that_starts_over_makes_its_renames_again(start):
    for _ in range(2):
        rank = start()
        saved = rank.save()
        rank.end_step()
        write("latest", "new")
        if not os.path.exists("previous"):
            os.rename("latest", "previous")
        rank.files.close()
    rank.go_back(saved)
    os.rename("latest", "previous")
    assert tree() == {"previous": b"new"}


def test_a_script_that_polls_by_renaming_finds_its_request_once_more(start):
    rank = start()
    saved = rank.save()
    rank.step = 5
    write("request", "")
    os.rename("request", "served")
    rank.go_back(saved)
    os.rename("request", "served")
    for source in ("request", "never-there"):
        with pytest.raises(FileNotFoundError):
            os.rename(source, "served")


def test_a_rename_that_has_failed_fails_again_and_removes_nothing(start):
    rank = start()
    saved = rank.save()
    os.makedirs("result/of-another-job")
    for _ in range(2):
        os.makedirs("draft/own")
        with pytest.raises(OSError, match="not empty"):
            os.rename("draft", "result")
        shutil.rmtree("draft")
        rank.go_back(saved)
    assert os.listdir("result") == ["of-another-job"]


def test_a_file_is_moved_into_a_folder_that_is_rotated(start):
    os.mkdir("last")
    write("last/weights", "first")
    rank = start()
    saved = rank.save()
    for is_repeat in (False, True):
        if is_repeat:
            rank.go_back(saved)
        os.rename("last", "before")
        os.makedirs("last", exist_ok=True)
        write("weights", "second")
        shutil.move("weights", "last")
    assert tree() == {"before/weights": b"first", "last/weights": b"second"}
