"""Real jobs' checkpoints outlive the operator's home, and leave gridctl as plain files."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gridctl.cli.exits import Exit
from gridctl.home import Home
from support.fleets.checkpoint_commands import do, is_identical, refused, requeue, taken
from support.fleets.checkpoint_fleet import BUCKET, CheckpointFleet, Rank, checkpoint_fleet
from support.fleets.command_line import data, gridctl
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.forkserver import JOBS
from support.fleets.standbys import YES
from support.fleets.swap_fleet import controller_of, kill_controller
from support.fleets.team import laptop

SAFETENSORS = ("--format", "safetensors", *YES)


@pytest.fixture
def fleet() -> Iterator[CheckpointFleet]:
    with checkpoint_fleet() as made:
        yield made


def back_up(home: Home, folder: Path) -> tuple[str, ...]:
    """Return the words that name the backup. A test's fleet has discarded its root key."""
    (folder / "secret").touch(0o600)
    (folder / "secret").write_text("correct horse battery\n")
    words = (str(folder / "backup"), "--passphrase-file", str(folder / "secret"))
    done = gridctl(home.state, "backup", "create", *words, expect=Exit.NOT_VERIFIED)
    assert "LACKS the root key" in done.stderr
    return words


@pytest.mark.rotating
@pytest.mark.parametrize("parallelism", ["fsdp", "ddp"])
def test_a_restored_home_exports_and_resumes_a_checkpoint_that_is_newer_than_its_backup(
    fleet: CheckpointFleet, tmp_path: Path, parallelism: str
) -> None:
    job = Job("exported", (parallelism,), world=2, script="exported.py")
    with drill(fleet, job, spares=0, attempts=False) as it:
        it.hold()
        backup = back_up(it.home, tmp_path)
        it.release()
        do(it, "start", "--every", "10", *YES)
        checkpoint = taken(it)
        truth = it.run.folder / f"whole-{checkpoint.step}.pt"
        it.client.close()
        kill_controller(it.home)
        shutil.rmtree(it.home.state)

        disks = [f"--from={fleet.node(number).home}" for number in (1, 2)]
        do(it, "export", str(tmp_path / "model"), "--backup", *backup, *disks, *SAFETENSORS)
        it.home = Home.at(fleet.root / f"new-{parallelism}")
        gridctl(it.home.state, "backup", "restore", *backup)
        it.client = controller_of(it.home)
        assert "--yes" in refused(it, "export", str(tmp_path / "dcp"))
        words = ("checkpoint", "export", it.run.name, str(tmp_path / "dcp"), *YES)
        for name, role, code in (("vic", "viewer", Exit.REFUSED), ("olga", "operator", Exit.OK)):
            laptop(it.home, tmp_path / name, name, role)
            gridctl(tmp_path / name, *words, expect=code)
        (release,) = data(it.home.state, "audit", "show", "--what", "checkpoint-export")
        assert checkpoint.id in release["text"]
        assert release["who"] == "olga"
        exports = (tmp_path / "dcp", tmp_path / "model" / "model.safetensors")
        subprocess.run([sys.executable, JOBS / "plain_loader.py", parallelism, truth, *exports], check=True)

        requeue(it, first=3)
        assert "restored from a backup" in refused(it, "restore", *YES)
        asked = gridctl(it.home.state, "thaw", *YES, expect=Exit.REFUSED).stderr
        gridctl(tmp_path / "olga", "approve", re.findall(r"approve ([\w-]+)", asked)[0], *YES)
        gridctl(it.home.state, "thaw", *YES)
        assert do(it, "restore", *YES)[-1]["checkpoint"] == checkpoint.id
        is_identical(it, checkpoint.step)


@pytest.mark.rotating
def test_an_export_reads_any_tier_and_leaves_nothing_if_it_fails(
    fleet: CheckpointFleet, tmp_path: Path
) -> None:
    rank, home, out = Rank(fleet), fleet.home(), tmp_path / "out" / "model"
    rank.spread("erasure", "object")
    rank.line.close()
    out.parent.mkdir()
    offline = ("--backup", *back_up(home, tmp_path))

    def export(*words: str, expect: Exit = Exit.OK) -> str:
        done = gridctl(
            home.state, "checkpoint", "export", rank.job, str(out), *SAFETENSORS, *words, expect=expect
        )
        if expect == Exit.OK:
            found = load_file(out / "model.safetensors")
            torch.testing.assert_close(found, dict(rank.model.state_dict()), rtol=0, atol=0)
            assert json.loads((out / "export.json").read_text())["who"]
            shutil.rmtree(out)
        assert not list(out.parent.iterdir())
        return done.stderr

    export(*offline, f"--from=s3://{BUCKET}/a")
    export(*offline, f"--from={fleet.node(2).home}", f"--from={fleet.node(4).home}")
    assert "only 1 of 2" in export(*offline, f"--from={fleet.node(2).home}", expect=Exit.ERROR)
    assert "no folder" in export(*offline, f"--from={tmp_path}", expect=Exit.NOT_FOUND)
    for path in (*fleet.files(rank.job, "disk"), *fleet.files(rank.job, "erasure")):
        if path.suffix != ".manifest":
            path.write_bytes(path.read_bytes()[::-1])
    client = controller_of(home)
    try:
        assert "a copy was skipped" in export()
        assert "one of: model" in export("--module", "ema", expect=Exit.ERROR)
        home.policy_file.write_text("require_attestation = true\n")
        assert "require_attestation" in export(expect=Exit.REFUSED)
    finally:
        client.stop()
        client.close()
