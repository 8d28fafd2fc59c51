"""The command tree: documentation, help, exit codes and every way to set read-only mode."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml

from gridctl.cli.app import root
from gridctl.cli.exits import MEANINGS, Exit
from support.fleets import forkserver
from support.fleets.command_line import environment
from support.shell import PYTHON

ROOT = Path(__file__).parents[3]

#: Required commands: removing one must fail a test.
EXPECTED = """
init, enroll, revoke, fleet, nodes, jobs, spares, swap plan, swap apply, run list, run show, run attach,
risk, run abort, run rollback, run resume, freeze, thaw, uncordon, incidents, incident show, journal verify,
demo, watch, doctor, version, help exit-codes
"""


def gridctl(*arguments: str, home: Path, **environ: str) -> subprocess.CompletedProcess[str]:
    return forkserver.run(list(arguments), environment(home, **environ), "")


def commands(command: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    for name, sub in getattr(command, "commands", {}).items():
        inner = f"{path} {name}".strip()
        if not getattr(sub, "commands", None) or sub.invoke_without_command:
            yield inner, sub
        yield from commands(sub, inner)


COMMANDS = dict(commands(typer.main.get_command(root)))


def test_every_expected_command_is_there() -> None:
    expected = {" ".join(name.split()) for name in EXPECTED.replace("\n", " ").split(",")}
    assert expected - set(COMMANDS) == set()


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_a_closed_standard_stream_causes_no_crash(closed: str, tmp_path: Path) -> None:
    command = f'exec {PYTHON} -c "from gridctl.cli import main; main()" doctor -o json {closed}'
    done = subprocess.run(
        ["bash", "-c", command],
        env={**os.environ, "GRIDCTL_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == Exit.NOT_VERIFIED, done.stderr
    assert done.stderr == ""
    assert (done.stdout == "") is (">&- 2" in closed or closed == ">&-")


def test_a_closed_stderr_pipe_exits_with_broken_pipe(tmp_path: Path) -> None:
    read, write = os.pipe()
    os.close(read)
    command = [sys.executable, "-c", "from gridctl.cli import main; main()", "fleet"]
    with os.fdopen(write, "wb") as gone:
        done = subprocess.run(
            command, env={**os.environ, "GRIDCTL_HOME": str(tmp_path)}, stderr=gone, timeout=120, check=False
        )
    assert done.returncode == Exit.BROKEN_PIPE


def test_a_full_disk_on_stderr_does_not_change_the_exit_code(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "from gridctl.cli import main; main()", "--read-only", "freeze"]
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            command, env={**os.environ, "GRIDCTL_HOME": str(tmp_path)}, stderr=full, timeout=120, check=False
        )
    assert done.returncode == Exit.REFUSED


def test_without_a_fleet_nothing_is_started_and_nothing_is_left(tmp_path: Path) -> None:
    done = gridctl("fleet", home=tmp_path / "none")
    assert (done.returncode, "gridctl init" in done.stderr) == (Exit.USAGE, True)
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize("path", COMMANDS)
def test_every_option_and_argument_has_help(path: str) -> None:
    command = COMMANDS[path]
    assert command.help
    silent = [p.name for p in command.params if not getattr(p, "help", None)]
    assert silent == []


@pytest.mark.parametrize("path", COMMANDS)
def test_yes_and_reason_options_come_together(path: str) -> None:
    options = {option for p in COMMANDS[path].params for option in p.opts}
    assert ("--yes" in options) == ("--reason" in options)


def test_exit_codes_are_a_topic(tmp_path: Path) -> None:
    done = gridctl("help", "exit-codes", "-o", "yaml", home=tmp_path)
    assert done.returncode == Exit.OK
    assert {row["code"]: row["meaning"] for row in yaml.safe_load(done.stdout)} == MEANINGS


def test_wrong_usage_is_2_and_leaves_stdout_alone(tmp_path: Path) -> None:
    for arguments in (["no-such"], ["nodes", "--nope"], ["nodes", "-o", "xml"], ["swap", "plan"]):
        done = gridctl(*arguments, home=tmp_path)
        assert (done.returncode, done.stdout) == (Exit.USAGE, ""), arguments
        assert done.stderr


EFFECTS = [
    "init f",
    "enroll n",
    "revoke n",
    "grant bob there",
    "uncordon n",
    "swap apply p",
    "run abort r",
    "run rollback r",
    "run resume r",
    "freeze",
    "thaw",
    "incident note i x",
    "incident ack i",
    "incident close i --verdict unknown",
]
READ_ONLY = [(effect, "flag") for effect in EFFECTS] + [("thaw", "environment"), ("thaw", "file")]


@pytest.mark.costly
@pytest.mark.parametrize(("effect", "way"), READ_ONLY)
def test_read_only_mode_refuses_every_effect(tmp_path: Path, effect: str, way: str) -> None:
    (tmp_path / "fleet.toml").write_text(f'[fleet]\nname = "f"\nread_only = {str(way == "file").lower()}\n')
    flags = ["--read-only"] if way == "flag" else []
    environ = {"GRIDCTL_READ_ONLY": "1"} if way == "environment" else {}
    before = sorted(tmp_path.rglob("*"))
    done = gridctl(*flags, *effect.split(), home=tmp_path, **environ)
    assert (done.returncode, done.stdout) == (Exit.REFUSED, "")
    assert "read" in done.stderr
    assert sorted(tmp_path.rglob("*")) == before


def test_invalid_utf8_in_an_argument_is_a_usage_error(tmp_path: Path) -> None:
    done = gridctl("enroll", os.fsdecode(b"n\xff"), home=tmp_path)
    assert done.returncode == Exit.USAGE, done.stderr
    assert "Traceback" not in done.stderr


def test_an_unresolvable_home_is_reported(tmp_path: Path) -> None:
    done = gridctl("version", home=Path("~nobody-of-this-name/x"))
    assert done.returncode == Exit.USAGE
    assert done.stderr.startswith("gridctl: GRIDCTL_HOME=~nobody-of-this-name/x")


def test_a_closed_stdout_pipe_exits_quietly(tmp_path: Path) -> None:
    read, write = os.pipe()
    os.close(read)
    done = subprocess.run(
        [sys.executable, "-c", "from gridctl.cli import main; main()", "version", "-o", "json"],
        stdout=write,
        stderr=subprocess.PIPE,
        text=True,
        timeout=120,
        check=False,
    )
    os.close(write)
    assert (done.returncode, done.stderr) == (Exit.BROKEN_PIPE, "")
