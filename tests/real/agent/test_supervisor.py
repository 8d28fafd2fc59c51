"""`gridagent exec` between a launcher's variables and a plain program: statuses, signals, bad input."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import msgspec
import pytest

from gridagent.runner.placement.notices import Contact, Holding, Probe, send
from gridagent.runner.registry import supervisors_in
from support.fleets.agents import DEADLINE_S, wait_for

UNDER = {
    "torchrun": {"RANK": "0", "WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "none"},
    "srun": {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2", "SLURM_LOCALID": "0"},
}
#: Prints its pid and its supervisor, then executes one line from stdin.
RANK = """
import json, os, sys
print(json.dumps([os.getpid(), os.environ["GRIDAGENT_SUPERVISOR"]]), flush=True)
exec(sys.stdin.readline())
"""


class Worker:
    """What a launcher would start."""

    def __init__(self, home: Path, stack: ExitStack, launcher: str = "torchrun") -> None:
        (home / "agent.toml").write_text('node = "n1"\nlisten = "127.0.0.1:0"\n')
        command = [
            sys.executable,
            "-m",
            "gridagent",
            "exec",
            f"--home={home}",
            "--",
            sys.executable,
            "-c",
            RANK,
        ]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = stack.enter_context(
            subprocess.Popen(command, env=os.environ | UNDER[launcher], **pipes)
        )
        stack.callback(self.process.kill)
        self.pid, contact = json.loads(self.process.stdout.readline())
        self.contact = msgspec.json.decode(contact, type=Contact)

    def do(self, code: str) -> None:
        print(code, file=self.process.stdin, flush=True)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def is_gone(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


@pytest.mark.quick
@pytest.mark.parametrize(("code", "status"), [("sys.exit(9)", 9), ("os.kill(os.getpid(), 9)", -9)])
def test_a_worker_exits_with_the_status_of_a_rank_that_never_trained(tmp_path, stack, code, status):
    worker = Worker(tmp_path, stack)
    worker.do(code)
    assert worker.process.wait(DEADLINE_S) == status


@pytest.mark.parametrize(("launcher", "number"), [("srun", signal.SIGTERM), ("torchrun", signal.SIGKILL)])
def test_a_rank_does_not_outlive_its_worker(tmp_path, stack, launcher, number):
    worker = Worker(tmp_path, stack, launcher)
    assert send(worker.contact, Holding(0, moved=False, recoverable=True))
    assert [supervisor.seat.launcher.name for supervisor in supervisors_in(tmp_path / "launch")] == [launcher]
    worker.process.send_signal(number)
    assert worker.process.wait(DEADLINE_S) == -number
    wait_for("the rank is gone", lambda: is_gone(worker.pid))
    assert supervisors_in(tmp_path / "launch") == []


def test_the_exit_status_comes_from_the_spare_and_needs_the_token(tmp_path, stack):
    worker = Worker(tmp_path, stack)
    contact = worker.contact
    assert send(contact, Holding(1, moved=True, recoverable=False))
    worker.do("sys.exit(76)")
    wait_for("the rank has left", lambda: is_gone(worker.pid))
    assert send(msgspec.structs.replace(contact, token="0" * 32), Holding(2, True, False, 0)) is None
    with socket.create_connection((contact.host, contact.port)) as connection:
        connection.sendall(f"{contact.token}\nnot json\n".encode())
        assert connection.recv(1) == b""
    assert send(contact, Probe())
    send(contact, Holding(1, moved=True, recoverable=False, status=3))
    assert worker.process.wait(DEADLINE_S) == 3


def test_a_script_that_fails_on_all_ranks_is_not_waited_for(tmp_path, stack):
    workers = [Worker(tmp_path, stack) for _ in range(2)]
    for worker, other in zip(workers, reversed(workers), strict=True):
        assert send(worker.contact, Holding(0, False, True, peers=[worker.contact, other.contact]))
    for worker in workers:
        worker.do("sys.exit(1)")
    assert [worker.process.wait(DEADLINE_S) for worker in workers] == [1, 1]


SPARE = """
import json, os, sys
from gridagent import wire
from gridagent.common.local.environment import carried_variables
from gridagent.train.programs import park
env, argv = carried_variables(json.loads(sys.argv[2]), ()), ["python", sys.argv[1]]
launch = wire.LaunchSpec(job="lm", rank=3, world_size=4, local_rank=1, argv=argv, cwd="/", env=env)
park.run_as_rank(wire.Specialise(handover="h", launch=launch, epoch=0, step=5))
"""
LIGHTNING = """
import lightning
cluster = lightning.Trainer(accelerator="cpu", devices=2, num_nodes=2, strategy="ddp", logger=False).strategy
found = cluster.cluster_environment
print(type(found).__name__, found.node_rank(), found.local_rank(), found.creates_processes_externally)
"""
SRUN = {"NTASKS": "4", "NTASKS_PER_NODE": "2", "PROCID": "3", "LOCALID": "1", "NODEID": "1", "JOB_NAME": "lm"}


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("cluster", "variables"),
    [
        ("TorchElastic", {"TORCHELASTIC_RUN_ID": "none", "GROUP_RANK": "1"}),
        ("SLURM", {f"SLURM_{name}": value for name, value in SRUN.items()}),
        ("Lightning", {"NODE_RANK": "1"}),
    ],
)
def test_lightning_on_a_spare_of_a_pool_finds_the_cluster_of_its_rank(tmp_path, cluster, variables):
    (tmp_path / "train.py").write_text(LIGHTNING)
    pool = {"SLURM_NTASKS": "1", "SLURM_PROCID": "0", "SLURM_NODEID": "0", "SLURM_JOB_NAME": "spare"}
    command = [sys.executable, "-c", SPARE, str(tmp_path / "train.py"), json.dumps(variables)]
    done = subprocess.run(command, env=os.environ | pool, capture_output=True, text=True, check=False)
    assert done.stdout.split() == [f"{cluster}Environment", "1", "1", "True"], done.stderr
