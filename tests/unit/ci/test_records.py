"""What CI leaves out and records, with the real git, pytest and xdist in a small project."""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.ci.areas import PASSED, digests, git, is_named, read_areas, record_area, unchanged_areas
from support.ci.durations import read_durations, record_duration
from support.ci.tables import read_table

ROOT = Path(__file__).parents[3]
FILES = {
    "pytest.ini": """[pytest]
testpaths = tests
pythonpath = tests
addopts = --import-mode=importlib
markers =
    matrix
    quick
""",
    ".gitignore": "__pycache__\n.pytest_cache\n.hypothesis\n",
    ".ci/areas.toml": """watches = ["pins"]
areas.disk = { tests = ["tests/real/disk"], watches = ["code/disk*.py"] }
areas.net = { tests = ["tests/real/net"], watches = ["code/net"] }
areas.build = { script = ".ci/build", watches = [] }
""",
    ".ci/build": "test ! -e broken # tests/unit/test_unit.py\n",
    "pins": "",
    "code/disks.py": "",
    "code/net/link.py": "",
    "code/network.py": "",
    "tests/support/fleets/near.py": "from support.fleets import (\n    far,\n)\n",
    "tests/support/fleets/far.py": "",
    "tests/support/fleets/unused.py": "",
    "tests/real/disk/test_a.py": """import pytest
import support.fleets.near
@pytest.mark.quick
def test_quick(): pass
def test_other(): pass
@pytest.mark.matrix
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
RECORD = ("--record-durations", "--record-areas")


@pytest.fixture
def project(tmp_path) -> Path:
    root = tmp_path / "a project"
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    shutil.copytree(ROOT / "tests/support/ci", root / "tests/support/ci")
    for name in ("tests/conftest.py", "tests/support/programs.py", ".ci/plan.py"):
        shutil.copy(ROOT / name, root / name)
    git(root, "init", "-q")
    git(root, "add", "-A")
    author = ("-c", "user.name=ci", "-c", "user.email=ci@example.invalid")
    git(root, *author, "commit", "-q", "--no-gpg-sign", "--no-verify", "-m", "first")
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


def test_every_path_of_the_table_exists():
    """After a rename, an area would stop watching the code."""
    areas = read_areas(ROOT).values()
    paths = {path for area in areas for path in (*area.watches, *area.tests, area.script) if path}
    assert sorted(path for path in paths if not any(ROOT.glob(path))) == []


def test_no_unit_test_can_be_left_out():
    tests = [path for area in read_areas(ROOT).values() for path in area.tests]
    assert [path for path in tests if not is_named(path, ["tests/real"])] == []


@pytest.mark.parametrize(
    ("file", "changed"),
    [
        ("pins", {"disk", "net", "build"}),
        ("code/disks.py", {"disk"}),
        ("code/net/link.py", {"net"}),
        ("code/net/new.py", {"net"}),
        ("code/network.py", set()),
        (B, {"disk"}),
        ("tests/support/fleets/far.py", {"disk"}),
        ("tests/support/fleets/unused.py", set()),
        (".ci/build", {"build"}),
        (UNIT, {"build"}),
    ],
)
def test_a_change_reaches_the_areas_that_watch_it(project, file, changed):
    assert unchanged_areas(project) == []
    for name, digest in digests(project).items():
        record_area(project, name, digest)
    with (project / file).open("a") as opened:
        opened.write("# more\n")
    assert {"disk", "net", "build"} - set(unchanged_areas(project)) == changed


def test_a_removed_file_is_a_change_and_without_git_all_runs(project, monkeypatch):
    for name, digest in digests(project).items():
        record_area(project, name, digest)
    (project / "code/net/link.py").unlink()
    assert unchanged_areas(project) == ["disk", "build"]
    shutil.rmtree(project / ".git")
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(project.parent))
    assert unchanged_areas(project) == []


@pytest.mark.costly
def test_a_run_records_what_has_passed_and_the_next_leaves_it_out(project):
    record_duration(project, f"{A}::test_case[c]", 30)
    record_duration(project, "tests/real/test_gone.py", 30)
    record_area(project, "net", digests(project)["net"])
    passed_tests(project, "-n2", "--dist=loadfile", *RECORD)
    assert read_durations(project).keys() == {A, f"{A}::test_case[a b]", B, NET, UNIT}
    assert "test_gone" not in (project / ".ci/durations.txt").read_text()
    planned = python(project, ".ci/plan.py", "left-out")
    assert planned.stdout == "disk\n"
    assert "left out: unchanged since it last passed (tests/real/disk)" in planned.stderr
    assert python(project, ".ci/plan.py", "--everything", "left-out").stdout == "\n"
    kept = passed_tests(project, "-m", "not matrix", "--leave-out=disk")
    assert kept == [f"{A}::test_quick", f"{NET}::test_good", f"{UNIT}::test_unit"]


@pytest.mark.costly
@pytest.mark.parametrize("words", [(f"{A}::test_quick", B), ("-k", "test_quick or test_b.py"), (B,)])
def test_a_part_of_a_file_or_an_area_is_not_recorded(project, words):
    assert f"{B}::test_b" in passed_tests(project, *RECORD, *words)
    assert read_durations(project).keys() == {B}
    assert read_table(project / PASSED) == {}


@pytest.mark.costly
def test_a_killed_run_keeps_what_it_has_finished(project):
    (project / NET).write_text("import os\ndef test_first(): pass\ndef test_end(): os.kill(os.getpid(), 9)\n")
    assert python(project, "-m", "pytest", "-m", "not matrix", *RECORD).returncode == -9
    assert read_durations(project).keys() == {A, B}
    assert unchanged_areas(project) == ["disk"]


@pytest.mark.costly
def test_the_longest_files_start_first(project):
    for file, duration_s in {A: 10, B: 90, UNIT: 500}.items():
        record_duration(project, file, duration_s)
    started = passed_tests(project, "-n1", "--dist=loadfile", "--no-loadscope-reorder", "-m", "not matrix")
    assert [name.partition("::")[0] for name in started] == [B, NET, A, A, UNIT]


def test_a_script_is_recorded_only_while_it_passes(project):
    assert python(project, ".ci/plan.py", "record", "build").returncode == 0
    assert unchanged_areas(project) == ["build"]
    (project / "broken").touch()
    assert python(project, ".ci/plan.py", "record", "build").returncode == 1
    assert unchanged_areas(project) == []


@pytest.mark.costly
def test_the_printed_command_repeats_the_matrix_cases_and_a_stale_record_is_passed_over(project):
    assert python(project, ".ci/plan.py", "cases").returncode == 0
    for case in ("test_case[a b]", "test_renamed", "test_other"):
        record_duration(project, f"{A}::{case}", 1)
    done = python(project, ".ci/plan.py", "--workers=1", "cases")
    assert done.returncode == 0
    program, *words = shlex.split(done.stdout.splitlines()[1])
    assert (project / program).samefile(sys.executable)
    assert passed_tests(project, *words[2:]) == [f"{A}::test_case[a b]"]
    record_duration(project, f"{A}::test_case[c]", 1)
    assert python(project, ".ci/plan.py", "--workers=1", "cases").returncode == 1
