"""What `gridctl deploy systemd` writes, as systemd reads it."""

import os
import random
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from gridctl.deploy import systemd
from gridctl.home import Home
from support.fleets.command_line import gridctl
from support.programs import need


def verify(folder: Path, level: str = "info") -> str:
    command = [need("systemd-analyze"), "verify", *map(str, folder.glob("*.service"))]
    environment = {**os.environ, "SYSTEMD_LOG_LEVEL": level}
    return subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT, text=True)


@pytest.mark.parametrize("user", ["root", "daemon"])
def test_systemd_has_no_complaint(tmp_path: Path, user: str) -> None:
    (python := tmp_path / "py 3%n").symlink_to(sys.executable)
    options = ["--agent-user", user, "--agent-python", str(python), "--agent-home", "/srv/a b%z"]
    said = gridctl(tmp_path / "a %z", "deploy", "systemd", str(tmp_path), *options)
    assert "no address yet" in said.stderr
    assert not re.search("grid(ctl|agent)", verify(tmp_path))


def test_systemd_reads_any_path_back(tmp_path: Path) -> None:
    pieces, chance = [*" %$\"'\\;#é=:", "%n", "${HOME}", "\\n"], random.Random(1)
    paths = [f"/srv/{''.join(chance.choices(pieces, k=6))}" for _ in range(30)]
    for number, path in enumerate(paths):
        service = systemd.controller(sys.executable, Home.at(path), "root", "[::1]:1", {})
        (tmp_path / f"u{number}.service").write_text(service.unit)
        settings = service.install_script().partition("\nfail()")[0]
        echoed = subprocess.check_output(["sh", "-c", f'{settings}\nprintf %s "$unit"'], text=True)
        assert echoed == service.unit
    dump = verify(tmp_path, "debug")
    for path in paths:
        assert f"Environment: GRIDCTL_HOME={path}\n" in dump
        assert f"ReadWritePaths: -{path}\n" in dump


def test_the_unit_finds_a_home_in_the_xdg_folders() -> None:
    home = Home.find({"HOME": "/home/a b"})
    unit = systemd.controller(sys.executable, home, "ann", "", {"PATH": ".:/opt/slurm", "KEY": "x"}).unit
    found = dict(shlex.split(one)[0].split("=") for one in re.findall("^Environment=(.*)", unit, re.M))
    assert Home.find(found) == home
    assert found["PATH"].startswith("/opt/slurm:")
    assert "KEY" not in found


def test_the_agent_has_no_setting_that_the_guide_warns_of() -> None:
    guide = (Path(__file__).parents[3] / "docs/deploy/systemd.md").read_text()
    harmful = set(re.findall(r"`([A-Z]\w+)`", guide.split("Do not add these:")[1].split("\n\n")[1]))
    for user in ("root", "ann"):
        settings = dict(re.findall(r"^(\w+)=(.*)", systemd.agent("/bin/python", "/a", user).unit, re.M))
        assert {key: settings[key] for key in harmful & set(settings)} == {"KillMode": "process"}


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--agent-python", "python3"], "absolute path"),
        (["--agent-python", "/it's/python"], "without quotes"),
        (["--agent-home", "/"], "for the agent alone"),
        (["--agent-home", "/" + "a" * 99], "too long"),
        (["--agent-home", "/a\nb"], "unprintable"),
        (["--agent-user", "a b"], "invalid user name"),
        (["--nodes", "n[1-2]"], "gridctl init"),
    ],
)
def test_bad_input_writes_nothing(tmp_path: Path, words: list[str], message: str) -> None:
    assert message in gridctl(tmp_path, "deploy", "systemd", str(tmp_path / "out"), *words, expect=2).stderr
    assert not (tmp_path / "out").exists()
