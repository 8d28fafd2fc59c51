"""Which of a job's runs a later process continues. Each script runs in a Python of its own."""

import os
import random
import subprocess
import sys

import pytest

HEAD = """\
import os, sys
from gridagent.inject.effects.tracker_runs import open_run
def report(name):
    run = open_run("tracker")
    print(name, run.id, flush=True)
    if name == os.environ.get("DIES_IN"):
        os._exit(1)
    return run
done = os.environ.get("DONE", "").split()
"""
FOLDS = """
for fold, options in enumerate([{"rate": 0.1}] * 5):
    if str(fold) not in done:
        report(str(fold)).close()
"""
STAGES = """
if "0" not in done:
    report("0").close()
if "1" not in done:
    report("1").close()
if "2" not in done:
    report("2").close()
"""


@pytest.fixture
def start(tmp_path):
    def run(code, *words, notes="notes", **environ):
        (tmp_path / notes).mkdir(exist_ok=True)
        (tmp_path / "train.py").write_text(HEAD + code)
        job = {"GRIDAGENT_JOB_ID": "1", "GRIDAGENT_SAVES_FOLDER": str(tmp_path / notes), "RANK": "0"}
        command = [sys.executable, "train.py", *words]
        done = subprocess.run(
            command, cwd=tmp_path, env=os.environ | job | environ, capture_output=True, text=True, check=False
        )
        assert not done.stderr
        return dict(map(str.split, done.stdout.splitlines()))

    return run


@pytest.mark.parametrize("seed", range(6))
def test_each_run_keeps_an_id_of_its_own_whatever_a_later_start_skips(start, seed):
    chance = random.Random(seed)
    code, count, is_local = [(FOLDS, 5, False), (FOLDS, 5, True), (STAGES, 3, False)][seed % 3]
    ids, reached = {}, 0
    for attempt in range(3):
        done = " ".join(map(str, range(reached))) if chance.random() < 0.6 else ""
        reached = chance.randrange(reached, count)
        notes = f"node-{chance.randrange(2)}" if is_local else "notes"
        environ = {"GRIDAGENT_ATTEMPT": str(attempt), "GRIDAGENT_SAVES_ARE_LOCAL": "1" if is_local else ""}
        seen = start(code, notes=notes, DIES_IN=str(reached), DONE=done, **environ)
        assert all(ids.setdefault(name, found) == found for name, found in seen.items())
    assert len(set(ids.values())) == len(ids) == reached + 1


def test_another_job_rank_or_program_run_has_another(start):
    others = [{}, {}, {"GRIDAGENT_JOB_ID": "2"}, {"RANK": "1"}]
    ids = [start("report('a')", **environ)["a"] for environ in others]
    ids.append(start("report('a')", "--rate=2", GRIDAGENT_ATTEMPT="1")["a"])
    assert len(set(ids)) == len(ids)


def test_an_open_run_is_continued_from_another_line_and_with_other_arguments(start):
    first = start("report('a')", DIES_IN="a")
    assert start("for _ in [1]: report('a')", "--resume", GRIDAGENT_ATTEMPT="1") == first
