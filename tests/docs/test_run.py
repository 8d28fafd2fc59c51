"""The examples marked `<!-- run -->`, and all SQL, run against one simulated fleet."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from gridctl.demo.simulation import Simulation
from gridctl.home import Home
from support.fleets.command_line import environment, gridctl
from support.fleets.forkserver import run
from support.manual import BLOCKS, DOCS, blocks, simple_commands

MARKED = [block for block in BLOCKS if block.mark == "run"]


@pytest.fixture(scope="module")
def home():
    with Simulation() as simulation:
        simulation.connect().close()
        yield simulation.home.state


def execute(line, env):
    """A plain call of gridctl is forked, which saves its imports. Bash runs anything else."""
    (program, *words), *more = simple_commands(line)
    if program == "gridctl" and not more and not re.search(r"[$`*?~\[{]", re.sub(r"'[^']*'| #.*", "", line)):
        return run(words, env, "")
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", line], env=env, input="", capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("page", sorted({str(block.page.relative_to(DOCS)) for block in MARKED}))
def test_a_pages_commands_succeed(page, home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = environment(home, PATH=path, PYTHON_KEYRING_BACKEND="keyring.backends.fail.Keyring")
    lines = [line for block in MARKED if block.page == DOCS / page for line in block.commands]
    assert lines
    for line in lines:
        done = execute(line, env)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
    if any(line.startswith("gridctl freeze") for line in lines):
        gridctl(home, "thaw", "--yes", "--reason", "for the next page")


@pytest.mark.parametrize("block", blocks("sql"), ids=str)
def test_sql_runs(block, home):
    if block.text.startswith("-- title:"):  # a saved query
        (folder := Home.at(home).questions).mkdir(exist_ok=True)
        (folder / "ours.sql").write_text(block.text)
        gridctl(home, "ask", "ours")
    else:
        gridctl(home, "sql", "--", block.text)
