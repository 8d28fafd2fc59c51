"""Nodes that each have a folder of their own meet at the master, which keeps the job's folder for all."""

import contextlib
import os
import shutil
import signal
import socket

import pytest

from support.fleets.agents import free_port, wait_for
from support.fleets.one_line import (
    COMMAND,
    COUNTER,
    PLAIN,
    SESSION,
    TRAINER,
    Launcher,
    Training,
    Workstation,
)
from support.manual import DOCS, blocks
from support.marks import in_full, in_rotation

PLATFORMS = ("skypilot", "sagemaker", "kubeflow")
SECRET = {"GRIDCTL_JOB_SECRET": "a secret of this test"}


class Rented:
    """Machines with separate folders. Only the script's own logs, which the test reads, are in common."""

    def __init__(self, machine: Workstation, script) -> None:
        self.machine = machine
        self.training = Training(machine.folder, script, 2)
        self._count = 0

    def node(self, rank: int, *flags: str, disk: str = "", **environ: str) -> Launcher:
        self._count += 1
        master = ("--master-addr=127.0.0.1", f"--master-port={self.machine.port}", f"--node-rank={rank}")
        own = (f"--local-addr=127.0.0.{self._count}", f"--folder=disk-{disk or rank}")
        return self.machine.launch(*master, *own, *flags, **environ)

    def data(self, *words: str):
        self.machine.environ["GRIDCTL_HOME"] = str(self.machine.folder / "disk-0")
        return self.machine.data(*words)

    def has_copies(self) -> bool:
        return all(any((self.machine.folder / f"disk-{n}").glob("*/*/copies/**/*.manifest")) for n in (0, 1))


@pytest.mark.parametrize("script", [*in_full(SESSION), *in_rotation(TRAINER)], ids=["session", "trainer"])
def test_a_job_outlives_a_rank_a_node_and_a_stop_with_torchruns_losses(machine, tmp_path, script) -> None:
    job = Rented(machine, script)
    training = job.training
    host, guest = (job.node(rank, "--nnodes=2", **SECRET) for rank in range(2))
    host.says("ENDS THE JOB with status 75")
    wait_for("each keeps a copy for the other", job.has_copies)
    os.kill(training.pid(1), signal.SIGKILL)
    training.advances()

    stranger = job.node(1, "--nnodes=2", disk="stranger", GRIDCTL_JOB_SECRET="another secret than theirs")
    assert stranger.status() == 2
    assert "another GRIDCTL_JOB_SECRET" in stranger.log
    guest.lose()
    shutil.rmtree(machine.folder / "disk-1")
    guest = job.node(1, "--nnodes=2", **SECRET)
    guest.says("joins the running job")
    training.advances()
    wait_for("the new node keeps a copy too", job.has_copies)
    assert {fault["outcome"] for fault in job.data("digest")["faults"]} == {"recovered"}

    host.process.send_signal(signal.SIGTERM)
    assert [host.status(), guest.status()] == [75, 75]
    assert job.data("incidents", "--where=state=open") == []
    reached = len(training.rows(0))
    shutil.rmtree(machine.folder / "disk-1")
    again = [job.node(rank, "--nnodes=2") for rank in range(2)]
    training.advances()
    training.stop_soon()
    assert [launcher.status() for launcher in again] == [0, 0]
    assert training.rows(0)[reached][0] > 10
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_a_range_makes_one_job_which_ends_with_75_when_its_host_is_lost(machine) -> None:
    job = Rented(machine, PLAIN)
    flags = ("--nnodes=1:2", "--rdzv-conf=last_call_timeout=1")
    guest = job.node(1, *flags)
    guest.says("does not answer")
    assert job.training.rows(0) == []
    host = job.node(0, "--nnodes=1:2")
    job.training.advances()
    host.says("got in, unchecked")
    late = job.node(1, "--nnodes=1:2", disk="late")
    late.says("A node can join late only if GRIDCTL_JOB_SECRET is set")
    late.lose()
    host.lose()
    assert guest.status() == 75
    assert "which kept its folder" in guest.log


def test_with_a_rendezvous_endpoint_one_node_hosts_and_a_stranger_at_the_port_harms_nobody(machine) -> None:
    training = Training(machine.folder, COUNTER, 2)
    port = free_port()
    flags = ("--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{port}", "--rdzv-id=7")
    first = machine.launch(*flags, "--folder=disk-0", command=COMMAND)

    def is_sent_nonsense() -> bool:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            return True
        return False

    wait_for("the first listens", is_sent_nonsense)
    second = machine.launch(*flags, "--folder=disk-1", command=COMMAND)
    training.advances()
    os.kill(training.pid(1), signal.SIGKILL)
    training.advances()
    training.stop_soon()
    assert [first.status(), second.status()] == [0, 0]
    assert "1 fault in 1 job, recovered" in second.log


@pytest.mark.rotating
def test_a_node_that_comes_late_without_a_secret_is_refused_and_begins_no_second_job(machine) -> None:
    training = Training(machine.folder, COUNTER, 1)
    flags = ("--nnodes=1:2", "--rdzv-backend=c10d", f"--rdzv-endpoint=localhost:{free_port()}")
    flags += ("--rdzv-conf=last_call_timeout=2",)
    first = machine.launch(*flags, "--folder=disk-0")
    training.advances()
    late = machine.launch(*flags, "--folder=disk-1")
    assert late.status() == 2
    assert "has started its job without this node" in late.log
    assert "GRIDCTL_JOB_SECRET" in first.log
    machine.launch(*flags, "--folder=disk-0").says("joins the running job")


def platform_variables(name: str, node: int, port: int) -> dict[str, object]:
    return {
        "skypilot": {
            "SKYPILOT_NUM_NODES": 2,
            "SKYPILOT_NUM_GPUS_PER_NODE": 1,
            "SKYPILOT_NODE_RANK": node,
            "SKYPILOT_NODE_IPS": "127.0.0.1\n127.0.0.2",
            "PET_MASTER_PORT": port,  # other tests may have the default one
        },
        "sagemaker": {
            "SM_HOST_COUNT": 2,
            "SM_NUM_GPUS": 1,
            "SM_CURRENT_HOST_RANK": node,
            "SM_MASTER_ADDR": "localhost",
            "SM_MASTER_PORT": port,
        },
        "kubeflow": {
            "PET_NNODES": 2,
            "PET_NPROC_PER_NODE": 1,
            "PET_NODE_RANK": node,
            "PET_MASTER_ADDR": "localhost",
            "PET_MASTER_PORT": port,
            "JOB_COMPLETION_INDEX": node,
        },
    }[name]


@pytest.mark.parametrize("name", [PLATFORMS[0], *in_rotation(*PLATFORMS[1:])])
def test_a_platforms_line_trains_one_job(machine, name) -> None:
    lines = [block.text for block in blocks("sh") if block.page == DOCS / "train/clouds.md"]
    nodes = []
    for node in range(2):
        (folder := machine.folder / f"node-{node}").mkdir()
        (folder / "train.py").write_text(
            "import os; print('rank', os.environ['RANK'], os.environ['WORLD_SIZE'])"
        )
        variables = {key: str(value) for key, value in platform_variables(name, node, machine.port).items()}
        # The launcher's own words follow the line, which ignores them.
        shell = ["bash", "-c", f"exec {lines[PLATFORMS.index(name)].removeprefix('exec ')}"]
        nodes.append(Launcher(folder, [], machine.environ | variables, shell))
    machine.launchers += nodes
    assert [launcher.status() for launcher in nodes] == [0, 0]
    assert all(f"rank {node} 2" in launcher.log for node, launcher in enumerate(nodes))
