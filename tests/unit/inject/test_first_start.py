"""A later start-up finds the output folder as the first one did."""

import glob
import itertools
import linecache
import os
import pickle
import sys
import time
from pathlib import Path

import pytest

from gridagent.inject.files.first_start import FirstStart


def refuses_folder() -> str:
    assert not Path("runs/a").exists()
    os.makedirs("runs/a")
    assert os.path.isdir("runs/a")
    return "runs/a"


def refuses_files() -> str:
    assert os.listdir("given") == ["notes"]
    return "given"


def counts_up() -> str:
    name = next(f"run-{number}" for number in itertools.count() if not os.path.exists(f"run-{number}"))
    Path(name).mkdir()
    return name


def counts_runs() -> str:
    os.makedirs("runs", exist_ok=True)
    name = f"run{len(os.listdir('runs')):03d}"
    os.makedirs(f"runs/{name}")
    assert os.listdir("runs") == [name]
    return f"runs/{name}"


@pytest.mark.parametrize("start_up", [refuses_folder, refuses_files, counts_up, counts_runs])
def test_a_start_up_gets_the_same_answers_and_training_the_true_ones(tmp_path, monkeypatch, start_up) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("saves", "given", "run-0"):
        os.mkdir(folder)
    Path("given/notes").touch()
    real = os.mkdir, os.listdir, os.path.exists, Path.exists
    outputs = []
    for begin in (FirstStart.record, FirstStart.replay, FirstStart.replay):
        begin(first_start := FirstStart("saves"))
        try:
            outputs.append(start_up())
            assert os.path.exists("cache") == (len(outputs) > 1), "only the output folder is hidden"
        finally:
            first_start.stop("".join(outputs[-1:]))
        assert (os.mkdir, os.listdir, os.path.exists, Path.exists) == real
        Path(outputs[-1], "model.pt").touch()
        Path("cache").touch()
    assert len(set(outputs)) == 1


def test_a_start_up_can_send_these_functions_to_other_processes(tmp_path) -> None:
    real = [os.listdir, os.path.exists, Path.exists]
    first_start = FirstStart(str(tmp_path))
    first_start.record()
    try:
        sent = pickle.dumps([os.listdir, os.path.exists, Path.exists])
    finally:
        first_start.stop()
    assert pickle.loads(sent) == real


def test_a_loop_gets_its_small_dated_folder_back_and_finds_its_cache(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    os.mkdir("saves")
    prepared = []
    for day, at in (("2027-01-03", "23-59-58"), ("2027-01-03", "23-59-59"), ("2027-01-04", "00-00-09")):
        now_unix_s = time.mktime(time.strptime(day + at, "%Y-%m-%d%H-%M-%S"))
        monkeypatch.setattr(time, "time", lambda t_s=now_unix_s: t_s)
        first_start = FirstStart("saves")
        first_start.replay(links_dated=True) if prepared else first_start.record()
        try:
            os.makedirs(f"runs/{day}/{at}/saved")
            os.mkdir(f"seed-7777{at[-2:]}")
            assert not os.path.exists("logs")
            os.mkdir("logs")
            if not os.path.exists("tokens"):
                prepared.append(day)
                os.mkdir("tokens")
                Path("tokens/all.bin").write_bytes(bytes(2 << 20))
        finally:
            first_start.stop(finds_output=True)
        Path(f"runs/{day}/{at}/saved/{at}.pt").touch()
    assert len(os.listdir("runs/2027-01-03/23-59-58/saved")) == 3
    assert not os.path.islink("runs/2027-01-04"), "other jobs use that folder too"
    assert not any(path.is_symlink() for path in tmp_path.glob("seed-*"))
    assert len(prepared) == 1


def start_ups(code: str) -> list[dict]:
    """Run a start-up twice, with a training between. Return the variables of each."""
    os.makedirs("saves")
    os.makedirs("out/saved")
    Path("train.py").write_text(code)
    linecache.clearcache()
    found = []
    for begin in (FirstStart.record, FirstStart.replay):
        begin(first_start := FirstStart("saves"))
        found.append({"os": os, "glob": glob, "Path": Path, "sys": sys, "__name__": "__main__"})
        try:
            exec(compile(code, os.path.abspath("train.py"), "exec"), found[-1])
        finally:
            first_start.stop("out")
        Path("out/saved/best.pt").touch()
        Path("STOP").touch()
    return found


@pytest.mark.parametrize(
    "found",
    [
        "os.path.exists('out/saved/best.pt')",
        "os.path.isfile('out/saved/best.pt')",
        "Path('out/saved/best.pt').is_file()",
        "glob.glob('out/*/*.pt')",
        "list(glob.iglob('out/**/*.pt', recursive=True))",
        "any(Path('out').rglob('*.pt'))",
        "[path for path in Path('out/saved').iterdir()]",
        "len(os.listdir('out/saved')) > 0",
        "list(os.scandir('out/saved'))",
        "any(files for _, _, files in os.walk('out'))",
    ],
)
@pytest.mark.parametrize(
    "refusal",
    [
        "assert not ({})",
        "if (\n    {}\n):\n    print('it exists')\n    sys.exit(1)",
        "if {}:\n    if '--force' not in sys.argv:\n        raise FileExistsError",
        "earlier = {}\nif earlier and '--force' not in sys.argv:\n    raise SystemExit",
    ],
)
def test_a_start_up_that_refuses_a_file_of_training_finds_it_only_to_use_it(
    tmp_path, monkeypatch, found, refusal
) -> None:
    monkeypatch.chdir(tmp_path)
    use = f"resumes = False\nif {found}:\n    resumes = True\n    if not resumes:\n        raise ValueError"
    first, later = start_ups(f"{refusal.format(found)}\n{use}\n")
    assert (first["resumes"], later["resumes"]) == (False, True)


def test_a_start_up_still_finds_what_it_needs_and_a_persons_mark(tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    needs = "Path('out/shard').touch()\nassert glob.glob('out/sh*') and os.path.isfile('out/shard')\n"
    with pytest.raises(SystemExit, match="told to stop"):
        start_ups(needs + "if os.path.exists('STOP'):\n    sys.exit('told to stop')\n")


@pytest.mark.parametrize(
    "code",
    [
        "if os.path.exists('out/saved/best.pt'):\n    assert os.path.isfile('out/saved/best.pt')",
        "if not glob.glob('out/vocab'):\n    Path('out/vocab').touch()\nassert glob.glob('out/vocab')",
        "for must in (False, True):\n    has = os.path.exists('out/vocab')\n    assert has or not must\n"
        "    Path('out/vocab').touch()",
    ],
)
def test_a_start_up_finds_a_file_that_it_requires_once_it_is_there(tmp_path, monkeypatch, code) -> None:
    monkeypatch.chdir(tmp_path)
    *_, later = start_ups(f"{code}\nhas_passed = True\n")
    assert later["has_passed"]
