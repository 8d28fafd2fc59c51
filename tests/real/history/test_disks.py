"""History commands on full and read-only disks: a clear error, no partial output, and reads still work."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridctl.cli.exits import Exit
from gridctl.history import History
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.home import Home
from gridctl.model.policy import Retention
from support.fleets.command_line import gridctl
from support.marks import first_in_ci
from support.samples.incident_story import INCIDENT, write

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="a disk is mounted by root only")


def mount(*options: str, at: Path) -> None:
    done = subprocess.run(["mount", *options, str(at)], capture_output=True, check=False)
    if done.returncode:
        pytest.skip(f"no disk can be mounted here: {done.stderr.decode()}")


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A small disk that holds a home with an archived incident, and its export."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount("-t", "tmpfs", "-o", "size=30m", "tmpfs", at=folder)
    try:
        home = folder / "home"
        write(home / "journal")
        compact(HistoryPaths.for_home(Home.at(home), Retention()), Retention())
        gridctl(home, "history", "export", str(folder / "whole.duckdb"))
        yield folder
    finally:
        subprocess.run(["umount", "-l", str(folder)], check=True)


def fill(disk: Path, leave: int = 0) -> None:
    """Fill the disk except for `leave` bytes."""
    free = os.statvfs(disk)
    with (disk / "filler").open("wb") as file:
        file.write(bytes(free.f_bavail * free.f_frsize - leave))


@pytest.fixture(params=first_in_ci("full", "read-only"))
def stuck(request: pytest.FixtureRequest, disk: Path) -> Path:
    if request.param == "full":
        fill(disk)
    else:
        mount("-o", "remount,ro", at=disk)
    return disk


def names(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if "__pycache__" not in path.parts)


VERBS = [
    ("history", "compact"),
    ("history", "compact", "--rebuild"),
    ("history", "retain"),
    ("history", "export", "DISK/x.duckdb"),
    ("incident", "report", INCIDENT, "--out", "DISK/x.md"),
    ("incident", "report", INCIDENT, "-f", "html", "--out", "DISK/x.html"),
    ("incident", "record", INCIDENT, "--out", "DISK/x.jsonl"),
    ("incident", "record", INCIDENT, "--out", "DISK/x.jsonl.gz"),
]


@pytest.mark.quick
def test_a_failed_write_is_reported_and_leaves_nothing(stuck: Path) -> None:
    home, before = stuck / "home", names(stuck)
    for verb in VERBS:
        words = [word.replace("DISK", str(stuck)) for word in verb]
        done = gridctl(home, *words, expect=Exit.ERROR)
        errors = [line for line in done.stderr.splitlines() if not line.startswith("not included")]
        assert len(errors) == 1, (verb, errors)
        assert str(stuck) in errors[0], "where"
        assert any(why in errors[0] for why in ("No space", "Read-only", "reserved for the journal")), (
            "and why"
        )
        assert names(stuck) == before, verb


@pytest.mark.matrix
def test_all_can_be_read(stuck: Path) -> None:
    home = stuck / "home"
    assert json.loads(gridctl(home, "history", "stats", "-o", "json").stdout)["problem"] == ""
    assert json.loads(gridctl(home, "audit", "verify", "-o", "json").stdout)["ok"]
    assert "ecc_dbe" in gridctl(home, "incident", "report", INCIDENT).stdout
    assert gridctl(home, "ask", "mttr", "-o", "json").stdout
    assert gridctl(home, "audit", "export").stdout
    gridctl(home, "history", "retain", "--dry-run")
    gridctl(home, "history", "export", str(stuck.parent / "x.duckdb"))


@pytest.mark.matrix
@pytest.mark.parametrize("leave", [0, 8_192, 200_000], ids=["nothing fits", "a bit", "only the journal"])
def test_an_import_that_does_not_fit_can_be_tried_again(disk: Path, leave: int) -> None:
    new, whole = disk / "new", str(disk / "whole.duckdb")
    new.mkdir()
    fill(disk, leave)
    done = gridctl(new, "history", "import", whole, expect=Exit.ERROR)
    assert str(new) in done.stderr
    assert not (new / "journal").exists(), "no history yet"
    (disk / "filler").unlink()
    gridctl(new, "history", "import", whole)
    place = [HistoryPaths.for_home(Home.at(home), Retention()) for home in (disk / "home", new)]
    one, other = (History(paths.journal, paths.store).query("FROM events")[1] for paths in place)
    assert one == other
    assert (
        gridctl(new, "history", "import", whole, expect=Exit.ERROR).stderr.count("already has a history") == 1
    )
