"""A torch script that does not know gridctl is restarted under real launchers, which see one run."""

import base64
import json
import os
import shlex
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from gridctl.demo.fleet import address, free_port, read_log
from support.fleets.launched import c10d, static
from support.fleets.restarting import PLAIN, restart_fleet
from support.programs import need
from support.services.slurm import Cluster, state
from support.shell import PYTHON

pytestmark = pytest.mark.rotating
RESTARTS = "--max-restarts=9"
DEEPSPEED = Path(sys.prefix) / "deepspeed"


def script(fleet):
    return [*PLAIN, str(fleet.folder), str(fleet.folder / "stop")]


def survives_a_kill(fleet):
    fleet.until(lambda: fleet.step("night") > 22, "a checkpoint")
    os.kill(fleet.pid_of(1), signal.SIGKILL)
    fleet.trains_on()
    assert fleet.exit_statuses() == [None] * len(fleet.launchers)


def ends_identical(fleet, statuses):
    fleet.finish()
    assert fleet.ended() == statuses
    for rank in range(3):
        rows = read_log(fleet.folder, rank)
        assert len({(row[0], row[1]) for row in rows}) == len({row[0] for row in rows}), (
            "a step redone differs"
        )
    assert fleet.digest().waiting == []


@pytest.mark.parametrize("line", [static(), c10d()], ids=["static", "c10d"])
def test_torchrun(line):
    """With a static rendezvous even the node of the launchers' store may be lost."""
    with restart_fleet(spares=1) as fleet:
        port, nodes = free_port(), ("n1", "n2", "n3")
        launchers = [line(at, (1, 1, 1), port) for at in range(3)]
        fleet.run(
            *(
                (node, [*launcher, "-m", *fleet.execute(node, RESTARTS), *script(fleet)], {})
                for node, launcher in zip(nodes, launchers, strict=True)
            )
        )
        survives_a_kill(fleet)
        lost = "n3" if "--rdzv-backend=c10d" in launchers[0] else "n1"
        fleet.signal_node(lost, signal.SIGKILL)
        fleet.trains_on()
        ends_identical(fleet, [-9 if node == lost else 0 for node in nodes])


def test_mpirun():
    need("mpirun")
    with restart_fleet() as fleet:
        mpirun = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "3"]
        meet = {"MASTER_ADDR": address("n1"), "MASTER_PORT": str(free_port())}
        fleet.run(
            ("n1", [*mpirun, sys.executable, "-m", *fleet.execute("n1", RESTARTS), *script(fleet)], meet)
        )
        survives_a_kill(fleet)
        ends_identical(fleet, [0])


@pytest.mark.skipif(not DEEPSPEED.exists(), reason="make .venv/deepspeed")
def test_deepspeed():
    with restart_fleet() as fleet:
        world = base64.urlsafe_b64encode(json.dumps({"localhost": [0, 1, 2]}).encode()).decode()
        launcher = [sys.executable, "-m", "deepspeed.launcher.launch", f"--world_info={world}"]
        launcher += [f"--master_port={free_port()}", "--module"]
        # The launcher adds --local_rank=N, which this script does not take.
        command = ["sh", "-c", f"exec {shlex.join(script(fleet))}"]
        path = os.pathsep.join(filter(None, (fleet.environ.get("PYTHONPATH"), str(DEEPSPEED))))
        fleet.run(("n1", [*launcher, *fleet.execute("n1", RESTARTS), *command], {"PYTHONPATH": path}))
        survives_a_kill(fleet)
        ends_identical(fleet, [0])


def test_srun_with_a_spare_task_and_an_admins_drain():
    with closing(Cluster()) as cluster, restart_fleet(spares=1) as fleet:
        cluster.up()
        with fleet.home.fleet_file.open("a") as file:
            file.write(f'[slurm]\nconf = "{cluster.root}/slurm.conf"\n')
        home = f"{fleet.root}/$SLURMD_NODENAME"
        execute = f"{PYTHON} -m gridagent exec --job night {RESTARTS} --spares 1"
        cluster.hook("rank", f"GRIDAGENT_HOME={home} exec {execute} -- {shlex.join(script(fleet))}")
        meet = {"MASTER_ADDR": address("n1"), "MASTER_PORT": str(free_port())}
        srun = ["srun", "-N4", "--no-kill", "--wait=0", "--kill-on-bad-exit=1", str(cluster.root / "rank")]
        fleet.run(("operator", srun, {"SLURM_CONF": str(cluster.root / "slurm.conf"), **meet}))
        survives_a_kill(fleet)
        cluster("scontrol", "update", "NodeName=n1", "State=DRAIN", "Reason=new firmware")
        fleet.until(lambda: fleet.nodes_of_ranks() == ["n4", "n2", "n3"], "rank 0 to leave", 240.0)
        fleet.trains_on()
        assert state(cluster, "n1") == "draining new firmware"
        ends_identical(fleet, [0])
