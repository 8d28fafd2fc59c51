"""The examples marked `<!-- run -->`, and all SQL, run against one simulated fleet.

The fleet goes on living: more of its nodes fail within minutes. A page shows only lines that stay true.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from gridctl.demo.simulation import Simulation, world
from gridctl.home import Home
from support.fleets.agents import wait_for
from support.fleets.command_line import data, environment, gridctl
from support.fleets.forkserver import run
from support.manual import BLOCKS, DOCS, ID, blocks, match_output, simple_commands

MARKED = [block for block in BLOCKS if block.mark == "run"]


@pytest.fixture(scope="module")
def home():
    with Simulation() as simulation:
        simulation.connect().close()
        wait_for("the incidents that the pages show", lambda: has_first_incidents(simulation.home.state))
        yield simulation.home.state


def has_first_incidents(home):
    """Return whether both faults of the first second are known, and the job's swap is proposed."""
    incidents = data(home, "incidents")  # a node may have several
    print([(row["node"], row["kind"], row["plans"]) for row in incidents])  # for a failure
    is_proposed = any(incident["node"] == world.FAULTY and incident["plans"] for incident in incidents)
    return is_proposed and any(incident["node"] == "r4n4" for incident in incidents)


def execute(line, env):
    """A plain call of gridctl is forked, which saves its imports. Bash runs anything else."""
    (program, *words), *more = simple_commands(line)
    if program == "gridctl" and not more and not re.search(r"[$`*?~\[{]", re.sub(r"'[^']*'| #.*", "", line)):
        return run(words, env, "")
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", line], env=env, input="", capture_output=True, text=True, check=False
    )


@pytest.mark.parametrize("page", sorted({str(block.page.relative_to(DOCS)) for block in MARKED}))
def test_a_pages_commands_succeed_and_print_what_it_shows(page, home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = environment(home, PATH=path, PYTHON_KEYRING_BACKEND="keyring.backends.fail.Keyring")
    examples = [example for block in MARKED if block.page == DOCS / page for example in block.examples]
    assert examples
    real_ids = {}  # a command may name an id from the page's earlier output
    for example in examples:
        line = ID.sub(lambda shown: real_ids[shown[0]], example.command)
        done = execute(line, env)
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        real_ids.update(match_output(example.output, done.stdout + done.stderr))
    if any(example.command.startswith("gridctl freeze") for example in examples):
        gridctl(home, "thaw", "--yes", "--reason", "for the next page")


PRINTED = """\
incident: i-5452420a
opened:   2026-12-31 15:34:08 +0000
cause:    Xid 79 on r1n3
cost:     12 steps lost, a pause of 1 m 03 s
"""


def test_trimmed_output_of_another_moment_matches():
    shown = [
        "incident:  i-0954ad6a",
        "opened:  2027-01-02 01:00:00 -0800",
        "...",
        "cost:  1,008 steps lost, a pause of 6.0 s",
    ]
    assert match_output(shown, PRINTED) == {"i-0954ad6a": "i-5452420a"}
    assert match_output(["cause: Xid 79 ..."], PRINTED) == {}


@pytest.mark.parametrize(
    "shown",
    [
        ["reason: Xid 79 on r1n3"],
        ["cause: Xid 48 on r1n3"],
        ["cause: Xid 79 on r1n4"],
        ["cause: Xid 79"],
        ["cost: no steps ..."],
        ["incident: p-5452420a"],
        ["cause: ...", "opened: ..."],
        ["cause: ...", "cause: ..."],
    ],
    ids=" / ".join,
)
def test_a_wrong_line_of_output_is_found(shown):
    with pytest.raises(AssertionError, match="the page shows this line"):
        match_output(shown, PRINTED)


@pytest.mark.parametrize("block", blocks("sql"), ids=str)
def test_sql_runs(block, home):
    if block.text.startswith("-- title:"):  # a saved query
        (folder := Home.at(home).questions).mkdir(exist_ok=True)
        (folder / "ours.sql").write_text(block.text)
        gridctl(home, "ask", "ours")
    else:
        gridctl(home, "sql", "--", block.text)
