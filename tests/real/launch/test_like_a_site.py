"""The manual's scripts, unchanged, on a Slurm with cgroups whose nodes have namespaces of their own."""

import os
import re
import signal
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.batch_job import AGREED, MASTER, BatchJob, InstalledFleet
from support.fleets.one_line import COUNTER, SESSION
from support.fleets.resized import ResizedTraining, files_of
from support.programs import need
from support.services.images import MOUNTED, Image
from support.services.slurm_nodes import site_cluster
from support.services.unix_users import ALICE, ROOT

pytestmark = [
    pytest.mark.timeout(1200),
]

DOCS = Path(__file__).parents[3] / "docs"
ARGUMENTS = ("train.py", "out", "stop")
#: Each notice appends a line.
COUNTS_NOTICES = """import os, signal
signal.signal(signal.SIGUSR1, lambda *_: open("notices", "a").write("USR1\\n"))
signal.signal(signal.SIGUSR2, lambda *_: open("notices", "a").write("USR2\\n"))
"""
WRAPPERS = {
    "launch": "gridctl launch --",
    "launch-shell": "gridctl launch -- sh -c '\"$@\"; exit' sh",
    "supervisor": "gridagent exec --",
    "runner": "gridagent exec --max-restarts 1 --",
    "slot": "gridagent exec --spares 0 --",
}


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("wrapper", "cgroups"),
    [
        ("launch", True),
        ("supervisor", False),
        ("launch", False),
        ("launch-shell", True),
        ("supervisor", True),
        *((wrapper, cgroups) for wrapper in ("runner", "slot") for cgroups in (True, False)),
    ],
)
def test_each_of_slurms_notices_reaches_each_rank_once(wrapper, cgroups) -> None:
    line = f"srun {WRAPPERS[wrapper]} python counts.py out stop"
    with site_cluster(nodes=2, cgroups=cgroups) as cluster:
        if not wrapper.startswith("launch"):  # which needs no running agent for this
            for node in cluster.names:
                (home := cluster.path(node, "var/lib/gridagent")).mkdir()
                (home / "agent.toml").write_text(f'node = "{node}"\nlisten = "{node}:7443"\n')
                os.chown(home, ALICE.uid, ALICE.gid)
        files = {"counts.py": COUNTS_NOTICES + COUNTER.read_text(), "notices": ""}
        with BatchJob(cluster, COUNTER, line, nodes=2, files=files) as job:
            job.training.advances()
            for sent, name in enumerate(("USR1", "USR2", "USR1"), 1):
                cluster("scancel", f"--signal={name}", job.id, user=ALICE)
                wait_for(
                    name, lambda sent=sent: len((job.folder / "notices").read_text().split()) >= 2 * sent
                )
                job.training.advances(15)
            assert (job.folder / "notices").read_text().split() == ["USR1"] * 2 + ["USR2"] * 2 + ["USR1"] * 2
            job.training.stop_soon()
            wait_for("it ends", lambda: job.field("State") == "COMPLETED")


@pytest.mark.rotating
def test_the_manuals_batch_script_outlives_a_slow_kill_a_notice_and_a_lost_node(tmp_path) -> None:
    """A spare that takes longer to start than other ranks take to notice a death is still waited for."""
    slow_park = 'import sys, time\n"park" in sys.orig_argv and time.sleep(float(open("park_s").read()))\n'
    files = {"train.sbatch": (DOCS / "examples/train.sbatch").read_text()}
    files |= {"sitecustomize.py": slow_park, "park_s": "0"}
    submit = ("--nodes=3", "--ntasks-per-node=1", "--gres=gpu:1", "--output=log", "train.sbatch", *ARGUMENTS)
    with site_cluster(nodes=3) as cluster:
        fleet = InstalledFleet(cluster)
        with BatchJob(
            cluster, SESSION, fleet=fleet, files=files, submit=submit, environ={"PYTHONPATH": "."}
        ) as job:
            job.is_protected()
            job.takes_checkpoints()
            (job.folder / "park_s").write_text("20")
            os.kill(job.process_of(1), signal.SIGKILL)
            job.training.advances()
            assert [rank["node"] for rank in job.ranks()] == ["n1", "n2"]
            (job.folder / "park_s").write_text("0")

            job.loses_no_step_to(lambda: cluster("scancel", "--signal=USR1", job.id, user=ALICE))

            wait_for("a spare is parked", lambda: [s for s in job.data("spares") if s["state"] == "parked"])
            cluster.lose("n2", down=True)
            job.training.advances()
            job.finishes_undisturbed(tmp_path / "reference")


@pytest.mark.rotating
@pytest.mark.parametrize("more", ["", "--max-restarts 2 "])
def test_after_a_lost_node_torchrun_does_not_wait_in_its_exit_barrier(tmp_path, more) -> None:
    page = (DOCS / "deploy/slurm.md").read_text()
    line = re.search(r"srun .*\n.*torchrun .*", page)[0].replace("--spares", f"{more}--spares")
    line = line.replace("--nnodes 3 --nproc-per-node 8", "--nnodes 2").replace(
        "train.py", " ".join(ARGUMENTS)
    )
    with site_cluster(nodes=3) as cluster:
        fleet = InstalledFleet(cluster)
        with BatchJob(cluster, SESSION, f"{MASTER}{line}\nexit 0", fleet=fleet) as job:
            job.is_protected()
            job.takes_checkpoints()
            wait_for("a spare is parked", lambda: [s for s in job.data("spares") if s["state"] == "parked"])
            cluster.lose("n2", down=True)
            job.training.advances()
            job.finishes_undisturbed(
                tmp_path / "reference"
            )  # whose deadline is less than the barrier's 300 s
            assert "exit barrier" not in job.log


@pytest.mark.rotating
@pytest.mark.parametrize("is_confined", [True, False])
def test_a_lent_spare_runs_in_the_pools_cgroup_or_not_at_all(is_confined) -> None:
    line = f"{MASTER}srun --no-kill gridagent exec -- python {' '.join(ARGUMENTS)}"
    with site_cluster(nodes=3) as cluster:
        fleet = InstalledFleet(cluster, policy="")
        fleet.spare_job.write_text("#!/bin/sh\nexit 3\n")
        refused = fleet.gridctl("spares", "hold", "1", "--nodes", "n3", *AGREED)
        assert refused.returncode
        assert "has ended as FAILED" in refused.stderr
        fleet.spare_job.write_text("#!/bin/sh\ngridagent park\n")
        cluster.idle()
        fleet.hold("n3")
        parked = [pid for pid, line in cluster.processes("n3", ROOT) if "gridagent park" in line]
        pool = Path(f"/proc/{parked[-1]}/cgroup").read_text()
        assert "/job_" in pool
        with BatchJob(cluster, SESSION, line, fleet=fleet, nodes=2) as job:
            job.is_protected()
            if is_confined:
                job.swap_live(1)
                assert Path(f"/proc/{job.process_of(1)}/cgroup").read_text() == pool
                return
            read_only = ("mount", "-o", "remount,bind,ro", "/sys/fs/cgroup/freezer")  # as systemd would
            assert not cluster.run(*read_only, user=ROOT, on="n3").returncode
            assert "the loan is refused" in job.gridctl("swap", "plan", "n2").stderr
            job.training.advances()


@pytest.mark.rotating
def test_a_job_inside_an_image_gets_no_spare_from_outside_of_it() -> None:
    need("apptainer")
    with site_cluster(nodes=3) as cluster:
        fleet, image = InstalledFleet(cluster), Image(cluster.root, cluster.shared)
        fleet.hold("n3")
        inside = f"{image.apptainer('--bind=/var/lib/gridagent')} {MOUNTED}/gridagent exec --max-restarts 1"
        line = f"{MASTER}srun {inside} -- python {' '.join(ARGUMENTS)}"
        with BatchJob(cluster, SESSION, line, fleet=fleet, nodes=2) as job:
            job.is_protected()
            (spare,) = job.data("spares")
            assert spare["state"] == "barred"
            assert "runs in a container that the pool on n3 cannot start" in spare["why"]
            restart = ("recover", "restart", job.view()["name"], "--without", "n2")
            for words in (("swap", "plan", "n2"), restart):
                assert spare["why"] in job.gridctl(*words).stderr


@pytest.mark.rotating
def test_a_missing_mount_or_variable_is_reported_with_its_flag() -> None:
    need("apptainer")
    with site_cluster(nodes=2) as cluster:
        image, wait = Image(cluster.root, cluster.shared), "python -c 'import time; time.sleep(3)'"
        contained = image.apptainer(f"--containall --pwd={cluster.home()}")
        fakeroot = image.apptainer("--fakeroot --no-mount=home")
        said = {
            f"{image.apptainer()} {MOUNTED}/gridagent exec -- true": "add --bind /var/lib/gridagent",
            f"{image.pyxis()} {MOUNTED}/gridagent exec -- true": "add --container-mounts=/var/lib/gridagent:",
            f"{contained} {MOUNTED}/gridagent exec --max-restarts 1 -- true": "--contain --ipc --pid for",
            f"{contained} {MOUNTED}/gridctl launch -- true": "--contain --ipc --pid for",
            f'sh -c "gridctl launch -- {wait}; exit"': "put `exec` before our command",
            f"{fakeroot} {MOUNTED}/gridagent exec -- true": "write `unshare -r",
            f"gridctl launch -- {contained} {wait}": "lacks the rank's variables (omit --cleanenv",
            f"gridctl launch -- {image.apptainer('--no-mount=tmp')} {wait}": "(add --bind /tmp/gridctl-node-",
        }
        for line, text in said.items():
            done = cluster.run("sh", "-c", f"srun --nodes=2 {line}")
            assert text in done.stderr, line
            assert ("no time to save" in done.stderr) == text.startswith(("put", "write")), line
            assert bool(done.returncode) == (wait not in line), done.stderr


@pytest.mark.rotating
@pytest.mark.timeout(900)
def test_without_a_spare_a_drain_shrinks_the_job_until_its_node_is_resumed(tmp_path) -> None:
    line = "srun --no-kill gridctl launch --nnodes 2:3 -- python train.py ddp 2"
    with site_cluster(nodes=3) as cluster:
        fleet = InstalledFleet(cluster)
        with BatchJob(cluster, SESSION, line, fleet=fleet, files=files_of("own_loop")) as job:
            training = ResizedTraining(job.folder, "own_loop", "ddp", "2")
            training.trains_on(3, 15)
            job.takes_checkpoints()
            cluster("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=bad cable")
            training.trains_on(2, 15)
            assert [rank["node"] for rank in job.ranks()] == ["n1", "n3"]
            cluster("scontrol", "update", "NodeName=n2", "State=RESUME")
            training.trains_on(3)
            training.stop_soon()
            job.ends("COMPLETED")
            assert [training.repeated_steps(attempt) for attempt in (1, 2)] == [0, 0]
            training.check_same_training(tmp_path / "reference", full_ranks=3)
