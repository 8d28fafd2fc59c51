"""A test skips without a program that it needs, and fails if it starts one that it has not asked for."""

import os
import re
import subprocess
import sys
from pathlib import Path

from support.programs import SOURCES

ROOT = Path(__file__).parents[3]
#: Packages of CI that `make test` itself needs, or that bring no program which a test would look for.
NOT_OPTIONAL = {"make", "python3-venv", "python3-pip"}
TESTS = """
import subprocess, pytest
from support.programs import need

@pytest.fixture(scope="class")
def service():
    need("tmux")

class TestService:
    def test_first(self, service): subprocess.run(["tmux"])
    def test_second(self, service): subprocess.run(["tmux"])

def test_asks(): subprocess.run([need("tmux")])
def test_forgets(): subprocess.run(["tmux"])
def test_forgets_in_a_shell(): subprocess.run("true && tmux", shell=True)
def test_forgets_in_a_wrapper(): subprocess.run(["env", "A=1", "tmux"])
def test_only_names_it(): subprocess.run("echo tmux", shell=True)
def test_lacks_it(): need("tmux", "chromium")

def test_imitates_it(tmp_path):
    (tmp_path / "tmux").symlink_to("/bin/true")
    subprocess.run(["tmux"], env={"PATH": str(tmp_path)})
"""


def outcomes(folder: Path, **variables: str) -> dict[str, str]:
    """Run `TESTS` on a machine whose only optional program is tmux."""
    for name in ("tests/support", "bin"):
        (folder / name).mkdir(parents=True)
    (folder / "bin/tmux").symlink_to("/bin/true")
    (folder / "bin/env").symlink_to("/usr/bin/env")
    (folder / "tests/support/programs.py").write_text((ROOT / "tests/support/programs.py").read_text())
    (folder / "tests/test_it.py").write_text(TESTS)
    (folder / "tests/conftest.py").write_text(
        "from support.programs import Watch\n"
        "def pytest_configure(config): config.pluginmanager.register(Watch())\n"
    )
    environ = {name: value for name, value in os.environ.items() if not name.startswith(("CI", "PYTEST_"))}
    environ |= {"PATH": str(folder / "bin"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": ""}
    command = [sys.executable, "-m", "pytest", "-v", "tests"]
    done = subprocess.run(command, cwd=folder, env=environ | variables, capture_output=True, text=True)
    print(done.stdout, done.stderr)
    return dict(re.findall(r"::test_(\w+) ([A-Z]+)", done.stdout))


def test_only_a_program_that_was_asked_for_may_be_started(tmp_path) -> None:
    assert outcomes(tmp_path) == {
        **dict.fromkeys(("first", "second", "asks", "only_names_it", "imitates_it"), "PASSED"),
        **dict.fromkeys(("forgets", "forgets_in_a_shell", "forgets_in_a_wrapper"), "FAILED"),
        "lacks_it": "SKIPPED",
    }


def test_ci_does_not_skip_for_a_program_that_it_installs(tmp_path) -> None:
    assert outcomes(tmp_path, CI="1")["lacks_it"] == "FAILED"


def test_the_programs_of_every_package_of_ci_are_listed() -> None:
    text = (ROOT / ".ci/system-packages").read_text().partition("packages=(")[2].partition("\n)")[0]
    installed = set(re.sub("#.*", "", text).split())
    commands = [source.command.split() for source in SOURCES if source.is_in_ci]
    listed = {package for words in commands if words[0] == "apt-get" for package in words[2:]}
    assert listed == installed - NOT_OPTIONAL


def test_no_test_looks_for_a_program_in_a_way_of_its_own() -> None:
    files = [file for file in (ROOT / "tests").rglob("*.py") if re.search(r"shutil\.which", file.read_text())]
    assert files == [ROOT / "tests/support/programs.py"]
