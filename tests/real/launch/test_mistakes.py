"""What keeps `gridctl launch` from starting gets one clear message, and a full disk does not end a job."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import COMMAND, COUNTER, Launcher, Training


def message(launcher: Launcher, status: int) -> str:
    """Return the launcher's only line."""
    assert launcher.status() == status
    (line,) = launcher.log.splitlines()
    return line


@pytest.mark.parametrize(
    ("flags", "command", "text"),
    [
        (["--nproc-per-node=many"], COMMAND, "invalid --nproc-per-node 'many'"),
        (["--nnodes=2", "--node-rank=2"], COMMAND, "node rank 2 does not fit 2 nodes"),
        (["--hang-timeout=soon"], COMMAND, "--hang-timeout"),
        (["--notify=me"], COMMAND, "--notify takes a mail address"),
        (["--folder=/not/mounted/jobs"], COMMAND, "/not/mounted does not exist"),
        (["--continue=other"], COMMAND, "has no job 'other'"),
        ([], ("python", "trian.py"), "trian.py does not exist"),
        ([], ("mpirun", "python", "train.py"), "takes the place of mpirun"),
    ],
    ids=["number", "rank", "duration", "receiver", "folder", "job", "script", "mpirun"],
)
def test_a_wrong_line_is_named_before_any_rank_starts(machine, flags, command, text) -> None:
    training = Training(machine.folder, COUNTER, 1)
    assert text in message(machine.launch(*flags, command=command), 2)
    assert training.rows(0) == []


def test_a_mistake_in_the_folders_policy_is_named_with_its_file(machine) -> None:
    Training(machine.folder, COUNTER, 1)
    (machine.folder / ".gridctl").mkdir()
    (machine.folder / ".gridctl" / "policy.toml").write_text("atuo = false\n")
    line = message(machine.launch(), 2)
    assert "policy.toml" in line
    assert "atuo" in line


def test_nodes_that_share_no_folder_and_name_no_master_each_name_the_one_that_is_missing(machine) -> None:
    Training(machine.folder, COUNTER, 2)
    flags = ("--nnodes=2", "--rdzv-conf=join_timeout=1")
    launchers = [machine.launch(f"--node-rank={rank}", *flags, f"--folder=disk-{rank}") for rank in range(2)]
    for launcher, missing in zip(launchers, (1, 0), strict=True):
        line = message(launcher, 1)
        assert f"node rank {missing} has not arrived" in line
        assert "share that folder" in line


def test_nodes_with_different_flags_say_which(machine) -> None:
    Training(machine.folder, COUNTER, 2)
    flags = ("--nnodes=1", "--spares=1")
    launchers = [machine.node(rank, *flags, f"--nproc-per-node={rank + 1}") for rank in range(2)]
    assert all("the nodes disagree" in message(launcher, 2) for launcher in launchers)


@pytest.fixture
def small_disk(tmp_path) -> Iterator[Path]:
    """A file system of 8 MB, in a mount namespace of its own."""
    mount = 'mount -t tmpfs -o size=8m none "$1" && echo mounted && exec cat'
    words = ["unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh", tmp_path / "disk"]
    (tmp_path / "disk").mkdir()
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("no mount namespace can be made here")
        yield Path(f"/proc/{holder.pid}/root{tmp_path}/disk")


def fill(disk: Path) -> None:
    with suppress(OSError), (disk / "filler").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(4096))


@pytest.mark.matrix
def test_a_full_disk_runs_a_new_job_unprotected_and_passes_over_no_stopped_one(machine, small_disk) -> None:
    (machine.folder / "train.py").write_text("import sys\nprint('it trains')\nsys.exit(int(sys.argv[1]))")

    def launch(folder: str, status: int):
        flags = (f"--folder={small_disk}/{folder}", "--max-restarts=0")
        return machine.launch(*flags, command=("python", "train.py", str(status)))

    assert launch("used", 3).status()
    fill(small_disk)
    assert "there is no space left in" in message(launch("used", 3), 1)
    new = launch("new", 0)
    assert new.status() == 0
    assert "it is UNPROTECTED, and runs as under torchrun: there is no space left in" in new.log
    assert "it trains" in new.log


@pytest.mark.rotating
def test_a_disk_that_fills_up_is_named_and_leaves_no_job_stalled(machine, small_disk) -> None:
    training = Training(machine.folder, COUNTER, 2)
    launcher = machine.launch("--nproc-per-node=2", f"--folder={small_disk}/jobs")
    machine.environ["GRIDCTL_HOME"] = f"{small_disk}/jobs"
    training.advances()
    wait_for("the controller sees the job", lambda: machine.data("jobs"))
    fill(small_disk)
    launcher.says("there is no space left in")
    training.advances(20)
    (small_disk / "filler").unlink()
    launcher.says("the job is protected again")
    os.kill(training.pid(0), signal.SIGKILL)
    training.advances()
    fill(small_disk)
    wait_for("it says so again", lambda: launcher.log.count("UNPROTECTED") > 1)
    os.kill(training.pid(0), signal.SIGKILL)
    assert launcher.status() == 75
    assert "was killed while the job was unprotected" in launcher.log
