"""What CI records and draws, with the real pytest and xdist in a small project."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.ci.durations import merged, read_durations, record_duration

ROOT = Path(__file__).parents[3]
FILES = {
    "pytest.ini": """[pytest]
testpaths = tests
pythonpath = tests
addopts = --import-mode=importlib
markers =
    matrix
    quick
    rotating
""",
    ".ci/durations.txt": "",
    "tests/real/disk/test_a.py": """import pytest
@pytest.mark.quick
def test_quick(): pass
def test_other(): pass
@pytest.mark.rotating
@pytest.mark.parametrize("name", ["a b", "c"])
def test_case(name): assert name == "a b"
""",
    "tests/real/disk/test_b.py": "def test_b(): pass\n",
    "tests/real/net/test_net.py": "def test_good(): pass\ndef test_bad(): assert False\n",
    "tests/unit/test_unit.py": "def test_unit(): pass\n",
}
A = "tests/real/disk/test_a.py"
B = "tests/real/disk/test_b.py"
NET = "tests/real/net/test_net.py"
UNIT = "tests/unit/test_unit.py"
RECORD = ("--record-durations",)


@pytest.fixture
def project(tmp_path) -> Path:
    root = tmp_path / "a project"
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    shutil.copytree(ROOT / "tests/support/ci", root / "tests/support/ci")
    for name in ("tests/conftest.py", "tests/support/programs.py"):
        shutil.copy(ROOT / name, root / name)
    return root


def python(project: Path, *words: str) -> subprocess.CompletedProcess[str]:
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, *words]
    done = subprocess.run(command, cwd=project, env=environ, capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    return done


def passed_tests(project: Path, *words: str) -> list[str]:
    lines = python(project, "-m", "pytest", "-q", "-rp", *words).stdout.splitlines()
    return [line.removeprefix("PASSED ") for line in lines if line.startswith("PASSED ")]


@pytest.mark.costly
def test_a_run_records_what_has_passed_and_ci_draws_only_that(project):
    record_duration(project, f"{A}::test_case[c]", 30)
    record_duration(project, "tests/real/test_gone.py", 30)
    passed_tests(project, "-n2", "--dist=loadfile", *RECORD)
    assert read_durations(project).keys() == {A, f"{A}::test_case[a b]", B, NET, UNIT}
    assert "test_gone" not in (project / ".ci/durations.txt").read_text()
    always = [f"{A}::test_quick", f"{A}::test_other"]
    assert passed_tests(project, "--turn=7", "--draw-s=60", A) == [*always, f"{A}::test_case[a b]"]
    assert passed_tests(project, "--turn=7", "--draw-s=0", A) == always


@pytest.mark.costly
@pytest.mark.parametrize("words", [(f"{A}::test_quick", B), ("-k", "test_quick or test_b.py")])
def test_a_part_of_a_file_is_not_recorded(project, words):
    assert f"{B}::test_b" in passed_tests(project, *RECORD, *words)
    assert read_durations(project).keys() == {B}


@pytest.mark.costly
def test_a_killed_run_keeps_what_it_has_finished(project):
    (project / NET).write_text("import os\ndef test_first(): pass\ndef test_end(): os.kill(os.getpid(), 9)\n")
    assert python(project, "-m", "pytest", "-m", "not matrix", *RECORD).returncode == -9
    assert read_durations(project).keys() == {A, B}


@pytest.mark.costly
def test_the_longest_files_start_first(project):
    for file, duration_s in {A: 10, B: 90, UNIT: 500}.items():
        record_duration(project, file, duration_s)
    started = passed_tests(project, "-n1", "--dist=loadfile", "--no-loadscope-reorder", "-m", "not matrix")
    assert [name.partition("::")[0] for name in started] == [B, NET, A, A, UNIT]


@pytest.mark.parametrize(
    ("before", "measured_s", "after"), [(100, 120.0, 100), (100, 130.4, 130), (1, 2.9, 1), (100, 60.0, 60)]
)
def test_noise_does_not_change_a_recorded_duration(before, measured_s, after):
    assert merged({"a": before, "b": 5}, "a", measured_s) == {"a": after, "b": 5}
