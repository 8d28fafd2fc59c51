"""A job whose folder is in a bucket outlives all its machines. Each node has temporary folders of its own."""

import os
import re
import shutil
import signal
import tempfile
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import load_file

from compatibility.releases import as_users_code, unpack_code
from gridctl.common.folder_log import FolderLog, open_folder_bucket
from support.fleets.agents import free_port, wait_for
from support.fleets.one_line import (
    AGREED,
    COUNTER,
    SESSION,
    TRAINER,
    Launcher,
    Training,
    Workstation,
)
from support.services.azurite import azurite
from support.services.seaweedfs import BUCKET, Server, seaweedfs

GRACE_S = 30.0
#: A node has its own working directory, $TMPDIR and /dev/shm. Links lead to the files that the test uses.
OWN_DISKS = """set -e
mount -t tmpfs none /dev/shm
mount -t tmpfs none /var/tmp
mkdir /var/tmp/test
mount --bind . /var/tmp/test
mount -t tmpfs none "$PWD"
cd "$PWD"
cp /var/tmp/test/train.py .
ln -s /var/tmp/test/out /var/tmp/test/stop .
TMPDIR=/var/tmp exec "$@"
"""


@pytest.fixture(scope="module")
def server(request, tmp_path_factory) -> Iterator[Server]:
    start = getattr(request, "param", seaweedfs)
    with start(tmp_path_factory.mktemp("store") / "data") as made:
        yield made


@pytest.fixture
def machine(machine: Workstation, tmp_path, server, monkeypatch) -> Workstation:
    for name, value in server.environ.items():
        monkeypatch.setenv(name, value)
    machine.within = ["unshare", "--map-root-user", "--mount", "sh", "-c", OWN_DISKS, "sh"]
    scheme = "s3" if "AWS_ENDPOINT_URL" in server.environ else "az"
    machine.environ |= server.environ
    machine.environ["GRIDCTL_HOME"] = f"{scheme}://{BUCKET}/{tmp_path.name}"
    machine.environ["GRIDCTL_JOB_SECRET"] = "the secret of this test"
    return machine


def node(machine: Workstation, *flags: str, **environ: str) -> Launcher:
    address = f"--local-addr=127.0.0.{len(machine.launchers) + 1}"
    return machine.launch(f"--folder={machine.environ['GRIDCTL_HOME']}", address, *flags, **environ)


def host_of(machine: Workstation) -> Launcher:
    _, entry = FolderLog(machine.environ["GRIDCTL_HOME"]).newest()
    return machine.launchers[int(entry.host.address.rpartition(".")[2]) - 1]


def stored_step(machine: Workstation) -> int:
    found = machine.data("checkpoint", "list") or []
    return max((one["step"] for one in found if "object" in one["tiers"]), default=0)


def test_a_job_outlives_its_only_machine_and_its_weights_need_the_secret(machine, tmp_path) -> None:
    training = Training(machine.folder, SESSION, 1)
    first = node(machine)
    training.advances()
    stored = wait_for("a checkpoint is in the bucket", lambda: stored_step(machine))
    first.lose()
    logged = len(training.rows(0))
    training.stop_soon()
    assert node(machine).status() == 0
    assert training.rows(0)[logged][0] >= stored
    training.check_against_torchrun(tmp_path / "reference")
    assert not (machine.folder / ".gridctl").exists()

    machine.do("checkpoint", "export", "train", "weights", "--format=safetensors", *AGREED)
    assert load_file(next((machine.folder / "weights").glob("*.safetensors")))
    del machine.environ["GRIDCTL_JOB_SECRET"]
    assert machine.gridctl("checkpoint", "export", "train", "stolen", *AGREED).returncode == 2


@pytest.mark.rotating
@pytest.mark.timeout(1500)  # it starts the script five times, which takes ten minutes beside other tests
@pytest.mark.parametrize(
    ("script", "server"),
    [(SESSION, seaweedfs), (TRAINER, seaweedfs), (SESSION, azurite)],
    ids=["session", "trainer", "session-azure"],
    indirect=["server"],
)
def test_a_job_loses_a_rank_its_leader_and_all_nodes_and_has_torchruns_losses(
    machine, tmp_path, script
) -> None:
    training = Training(machine.folder, script, 2)
    flags = ("--nnodes=2", "--spares=1")
    quiet = {"GRIDCTL_DEMO_SAVE_STEPS": "100000"}
    first = [node(machine, *flags, f"--node-rank={rank}", **quiet) for rank in range(1)]
    wait_for("the first is the host", lambda: FolderLog(machine.environ["GRIDCTL_HOME"]).newest()[0])
    first += [node(machine, *flags, f"--node-rank={rank}", **quiet) for rank in (1, 2)]
    training.advances()
    wait_for("a checkpoint is in the bucket", lambda: stored_step(machine))
    os.kill(training.pid(1), signal.SIGKILL)
    training.advances()

    first[0].lose()
    training.advances()
    assert host_of(machine) in first[1:]
    machine.has_recovered(2)

    reached = training.step()
    wait_for("a later checkpoint is in the bucket", lambda: stored_step(machine) > reached)
    for launcher in first[1:]:
        launcher.lose()
    logged = len(training.rows(0))
    again = [node(machine, *flags, f"--node-rank={rank}", **quiet) for rank in range(2)]
    training.advances()
    training.stop_soon()
    assert [launcher.status() for launcher in again] == [0, 0]
    assert training.rows(0)[logged][0] >= reached
    training.check_against_torchrun(tmp_path / "reference")
    assert not (machine.folder / ".gridctl").exists()

    faults = machine.data("digest")["faults"]
    assert [fault["outcome"] for fault in faults] == ["recovered", "recovered", "ended"]
    assert "SIGKILL" in machine.do("incident", "report", faults[0]["incident"])
    machine.do("checkpoint", "export", "train", "weights", "--format=safetensors", *AGREED)
    assert load_file(next((machine.folder / "weights").glob("*.safetensors")))

    del machine.environ["GRIDCTL_JOB_SECRET"]
    assert len(machine.data("digest")["faults"]) == 3
    refused = machine.gridctl("checkpoint", "export", "train", "stolen", *AGREED)
    assert refused.returncode == 2
    assert "are encrypted: set GRIDCTL_JOB_SECRET" in refused.stderr


@pytest.mark.rotating
def test_a_bucket_that_hangs_stops_neither_training_nor_a_recovery_and_holds_one_job(machine, server) -> None:
    training = Training(machine.folder, COUNTER, 2)
    launchers = [node(machine, "--nnodes=2") for _ in range(2)]
    training.advances()
    other = node(machine, "--nnodes=3")
    assert other.status() == 2
    assert "another job runs in" in other.log
    os.kill(server.pid, signal.SIGSTOP)
    try:
        until_s = time.monotonic() + 8
        while time.monotonic() < until_s:
            training.advances()
        os.kill(training.pid(0), signal.SIGKILL)
        training.advances()
    finally:
        os.kill(server.pid, signal.SIGCONT)
    training.stop_soon()
    assert [launcher.status() for launcher in launchers] == [0, 0]
    assert machine.data("digest")["summary"].startswith("1 fault in 1 job, recovered")


@pytest.mark.parametrize(
    ("wrong", "text"),
    [("secret", "access is denied"), ("bucket", "cannot use s3://other"), ("address", "Check its address")],
)
def test_a_wrong_credential_bucket_or_address_gets_one_message(machine, wrong, text) -> None:
    training = Training(machine.folder, COUNTER, 1)
    machine.environ |= {
        "secret": {"AWS_SECRET_ACCESS_KEY": "another"},
        "bucket": {"GRIDCTL_HOME": "s3://other_/prefix"},
        "address": {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{free_port()}"},
    }[wrong]
    launcher = node(machine)
    assert launcher.status() == 1
    (line,) = launcher.log.splitlines()
    assert text in line
    assert training.rows(0) == []


@pytest.mark.rotating
def test_a_notice_to_one_node_saves_the_job_although_its_credentials_have_expired(machine, tmp_path) -> None:
    """The nodes keep their disks, and have their keys from a profile."""
    credentials = tmp_path / "credentials"
    sound = f"[default]\naws_access_key_id={machine.environ['AWS_ACCESS_KEY_ID']}\naws_secret_access_key="
    credentials.write_text(sound + machine.environ["AWS_SECRET_ACCESS_KEY"])
    machine.within = []
    with tempfile.TemporaryDirectory(dir="/tmp") as disk:
        own = {"AWS_ACCESS_KEY_ID": "", "AWS_SHARED_CREDENTIALS_FILE": str(credentials), "TMPDIR": disk}
        training = Training(machine.folder, SESSION, 2)
        first = [node(machine, "--nnodes=2", **own) for _ in range(2)]
        training.advances()
        wait_for("a checkpoint is in the bucket", lambda: stored_step(machine))
        credentials.write_text(f"{sound}expired")
        wait_for("the store's answer", lambda: "(SignatureDoesNotMatch: " in host_of(machine).log)
        next(one for one in first if one is not host_of(machine)).process.terminate()
        assert [launcher.status() for launcher in first] == [75, 75]
        assert all("the last checkpoint STAYS in" in launcher.log for launcher in first)

        credentials.write_text(sound + machine.environ["AWS_SECRET_ACCESS_KEY"])
        reached = training.step()
        logged = len(training.rows(0))
        again = [node(machine, "--nnodes=2", **own) for _ in range(2)]
        training.advances()
        training.stop_soon()
        assert [launcher.status() for launcher in again] == [0, 0]
        assert training.rows(0)[logged][0] >= reached
        assert not list(Path(disk).glob("gridctl-kept-*"))
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("level", ["live", "checkpoint"])
def test_a_job_on_rented_machines_outlives_a_notice_its_credentials_and_all_machines(
    machine, tmp_path, level
) -> None:
    credentials = tmp_path / "credentials"
    profile = f"[default]\naws_access_key_id={machine.environ['AWS_ACCESS_KEY_ID']}\naws_secret_access_key="
    credentials.write_text(profile + machine.environ["AWS_SECRET_ACCESS_KEY"])
    own = {"AWS_ACCESS_KEY_ID": "", "AWS_SHARED_CREDENTIALS_FILE": str(credentials)}
    own |= {"GRIDCTL_DEMO_SAVE_STEPS": "100000", "WANDB_API_KEY": "0123456789abcdef-made-up"}
    training = Training(machine.folder, TRAINER, 2)

    def new_machines() -> list[Launcher]:
        launchers = [node(machine, "--nnodes=2", f"--protect={level}", **own) for _ in range(2)]
        training.advances()
        return launchers

    first = new_machines()
    noticed = next(one for one in first if one is not host_of(machine))
    noticed.process.terminate()
    assert noticed.process.wait(GRACE_S) == 75
    assert [launcher.status() for launcher in first] == [75, 75]
    assert machine.data("incidents", "--where=state=open") == []
    assert "continue: gridctl launch " in machine.do("jobs")

    second = new_machines()
    steps = [row[0] for row in training.rows(0)]
    assert len(steps) - len(set(steps)) <= 1, "only the hook that logs the saved step runs again"
    credentials.write_text(f"{profile}expired")
    wait_for("the store's answer", lambda: any("(SignatureDoesNotMatch: " in one.log for one in second))
    reached = training.step()
    credentials.write_text(profile + machine.environ["AWS_SECRET_ACCESS_KEY"])
    wait_for("a later checkpoint is in the bucket", lambda: stored_step(machine) > reached)
    for launcher in second:
        launcher.lose()

    logged = len(training.rows(0))
    third = new_machines()
    training.stop_soon()
    assert [launcher.status() for launcher in third] == [0, 0]
    assert training.rows(0)[logged][0] >= reached
    training.check_against_torchrun(tmp_path / "reference")

    store = open_folder_bucket(machine.environ["GRIDCTL_HOME"])
    written = [launcher.log.encode() for launcher in machine.launchers]
    for path in (found["path"] for batch in store.list() for found in batch):
        content = bytes(store.get(path).bytes())
        written.append(zlib.decompress(content) if path.startswith("log/") else content)
    given = machine.environ | own
    planted = [given[name] for name in ("WANDB_API_KEY", "GRIDCTL_JOB_SECRET", "AWS_SECRET_ACCESS_KEY")]
    assert [text for text in (*planted, "PRIVATE KEY") if any(text.encode() in one for one in written)] == []


@pytest.mark.rotating
def test_a_frameworks_own_save_reaches_a_new_machine_encrypted(machine, tmp_path) -> None:
    training = Training(machine.folder, TRAINER, 2)
    script = machine.folder / "train.py"
    own = 'type("Own", (transformers.Trainer,), {"_run_epoch": transformers.Trainer._run_epoch})('
    script.write_text(script.read_text().replace("= transformers.Trainer(", f"= {own}"))
    quiet = {"GRIDCTL_DEMO_SAVE_STEPS": "100000"}
    first = node(machine, "--nproc-per-node=2", **quiet)
    training.advances(10)
    first.process.terminate()
    assert first.status() == 75
    store = open_folder_bucket(machine.environ["GRIDCTL_HOME"])
    stored = [bytes(store.get(found["path"]).bytes()) for batch in store.list("saves") for found in batch]
    assert stored
    assert not any(b"global_step" in content for content in stored)

    reached = training.step()
    second = node(machine, "--nproc-per-node=2", **quiet)
    training.advances()
    training.stop_soon()
    assert second.status() == 0
    assert int(re.search(r"Trainer resumes from step (\d+)", second.log)[1]) >= reached
    assert not [found for batch in store.list("saves") for found in batch]
    training.check_against_torchrun(tmp_path / "reference")


def test_the_output_reaches_the_bucket_and_a_secret_does_not(machine) -> None:
    secret = "0123456789abcdef-made-up"
    text = "no login with {os.environ['WANDB_API_KEY']} or {sys.argv[2]}"
    (machine.folder / "train.py").write_text(f'import os, sys\nraise RuntimeError(f"{text}")\n')
    command = ("python", "train.py", "--hub_token", secret[::-1])
    flags = (f"--folder={machine.environ['GRIDCTL_HOME']}", "--max-restarts=0")
    assert machine.launch(*flags, command=command, WANDB_API_KEY=secret).status() == 1
    assert "[redacted]" in machine.do("logs", "train")
    del machine.environ["GRIDCTL_JOB_SECRET"]
    assert "RuntimeError: no login with [redacted] or [redacted]" in machine.do("logs", "train")
    log = FolderLog(machine.environ["GRIDCTL_HOME"])
    (copy := machine.folder / "copy").mkdir()
    log.download(copy, *log.newest())
    stored = b"".join(file.read_bytes() for file in copy.rglob("*") if file.is_file())
    assert b"no login with [redacted] or [redacted]" in stored
    assert secret.encode() not in stored
    assert secret[::-1].encode() not in stored
    assert b"PRIVATE KEY" not in stored


@pytest.mark.rotating
def test_only_a_job_of_an_earlier_release_goes_on_without_a_secret(machine, tmp_path) -> None:
    installed, modules = unpack_code("1532bebf", tmp_path / "installed"), tmp_path / "modules"
    machine.environ["PYTHONPATH"] = f"{modules}:{installed}:{installed / 'agent'}"
    secret = machine.environ.pop("GRIDCTL_JOB_SECRET")
    training = Training(machine.folder, as_users_code(installed, "train", modules), 2)

    def train_and_stop(**environ: str) -> Launcher:
        launcher = node(machine, "--nproc-per-node=2", **environ)
        training.advances(25)
        launcher.process.terminate()
        assert launcher.status() == 75
        return launcher

    train_and_stop()
    shutil.rmtree(installed)
    refused = node(machine, "--nproc-per-node=2", "--fresh")
    assert refused.status() == 2
    assert "a job in a bucket needs GRIDCTL_JOB_SECRET" in refused.log
    assert "WHOEVER CAN READ" in train_and_stop().log
    training.stop_soon()
    assert node(machine, "--nproc-per-node=2", GRIDCTL_JOB_SECRET=secret).status() == 0
    assert len(training.rows(0)) == len({row[0] for row in training.rows(0)}), "no step was repeated"
    training.check_against_torchrun(tmp_path / "reference", PYTHONPATH=str(modules))
