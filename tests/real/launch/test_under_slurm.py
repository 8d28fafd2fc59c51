"""`gridctl launch` in an ordinary user's batch script, on a real Slurm with nothing installed by root."""

import re
import signal

import pytest

from support.fleets.agents import wait_for
from support.fleets.batch_job import AGREED, LAUNCH, BatchJob
from support.fleets.one_line import COUNTER, PLAIN, SESSION, TRAINER
from support.fleets.resized import ResizedTraining, files_of
from support.marks import in_rotation
from support.services.slurm_nodes import site_cluster
from support.services.unix_users import ALICE, BOB


@pytest.mark.rotating
def test_the_login_node_controls_the_job_and_no_other_user_does() -> None:
    with site_cluster(nodes=3) as cluster, BatchJob(cluster, COUNTER) as job:
        job.is_protected()
        cluster.home(ALICE).chmod(0o755)
        stranger = cluster.run("gridctl", "swap", "n2", *AGREED, user=BOB, cwd=job.folder)
        assert stranger.returncode
        assert not cluster.run("ls", job.folder, user=BOB).returncode
        assert cluster.run("ls", job.folder / ".gridctl", user=BOB).returncode
        job.swap("n2")
        assert cluster.host_pid("n3", job.training.pid(1))
        job.training.stop_soon()
        job.ends("COMPLETED")
        assert job.log.count("gridctl: job train has 2 ranks on 2 nodes, and 1 spare node") == 1
        assert job.log.count("gridctl: digest: ") == 1
        assert "rank 1 starts at step" in job.do("logs", "train", "--rank", "1")


@pytest.mark.rotating
def test_a_cancelled_job_stays_cancelled() -> None:
    with site_cluster(nodes=3) as cluster, BatchJob(cluster, COUNTER) as job:
        job.is_protected()
        cluster("scancel", job.id, user=ALICE)
        job.ends("CANCELLED")
        assert job.field("RestartCnt") == "0"
        assert job.data("incidents", "--all") == []


@pytest.mark.rotating
def test_without_srun_the_line_starts_itself_and_a_lost_node_does_not_fail_the_job() -> None:
    with site_cluster(nodes=3) as cluster, BatchJob(cluster, COUNTER, LAUNCH) as job:
        job.is_protected()
        cluster.lose("n2", down=True)
        job.training.advances()
        job.training.stop_soon()
        job.ends("COMPLETED")
        assert job.field("RestartCnt") == "0"


@pytest.mark.rotating
def test_a_controller_that_is_cut_off_gives_way_and_its_nodes_rank_is_recovered() -> None:
    with site_cluster(nodes=3, slurmd_timeout_s=300) as cluster, BatchJob(cluster, COUNTER) as job:
        job.is_protected()
        job.swap("n2")
        cluster.cut("n3")  # it still sees the folder
        wait_for("another node leads", lambda: "takes over from n3" in job.log)
        wait_for("the rank starts on n2", lambda: job.log.count("rank 1 starts at step") == 3)
        job.training.advances()
        cluster.reconnect("n3")
        wait_for("the old process is ended", lambda: "has gone on without this process" in job.log)
        job.training.stop_soon()
        job.ends("COMPLETED")
        steps = [row[0] for row in job.training.rows(1)]
        assert steps == sorted(set(steps))  # the old process and the new one never ran together


@pytest.mark.rotating
def test_without_cgroups_a_preemption_loses_no_step_and_the_batch_node_changes_no_loss(tmp_path) -> None:
    """Slurm then signals every process of the job at once, also its agents and its controller."""
    with site_cluster(nodes=4, cgroups=False) as cluster, BatchJob(cluster, SESSION) as job:
        job.is_protected()
        cluster.preempt("n1")
        job.is_requeued(1)
        assert re.search(r"it has received SIGTERM; checkpoint \S+ is written", job.log)
        assert "has stopped with status 75" in job.log
        steps = [row[0] for row in job.training.rows(1)]
        assert steps == sorted(set(steps))
        cluster.lose(job.field("BatchHost"))
        job.is_requeued(2)
        job.training.stop_soon()
        job.ends("COMPLETED")
        job.training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.parametrize(
    "script", [*in_rotation(PLAIN, TRAINER), COUNTER], ids=["plain", "trainer", "counter"]
)
def test_one_batch_script_outlives_every_fault_with_the_undisturbed_losses(tmp_path, script) -> None:
    with site_cluster(nodes=5) as cluster, BatchJob(cluster, script) as job:
        training = job.training
        job.is_protected()
        first, second, _ = job.nodes()
        job.signal_rank(1, second, signal.SIGKILL)
        training.advances(25)
        holder = job.data("jobs", "train")["ranks"][0]["node"]
        job.signal_rank(0, holder, signal.SIGSTOP)
        training.advances(25)
        job.swap(job.data("jobs", "train")["ranks"][1]["node"])

        cluster.preempt(first)
        job.is_requeued(1)

        batch, second, leader = job.nodes()
        assert (job.field("BatchHost"), training.job().newest_term()[1].node) == (batch, leader)
        job.swap(second)  # so that the controller's node has a rank
        cluster.lose(leader)
        training.advances()
        assert job.field("RestartCnt") == "1"
        assert f"takes over from {leader}" in job.log

        cluster.lose(batch)
        job.is_requeued(2)
        assert not {batch, leader} & set(job.nodes())
        assert f"{batch} is lost, which ran the batch script" in job.log
        training.stop_soon()
        job.ends("COMPLETED")
        assert job.data("audit", "verify")["ok"]
        if script != COUNTER:
            training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
@pytest.mark.timeout(900)
@pytest.mark.parametrize("script", ["with_trainer", "own_loop fsdp 1"])
def test_without_a_spare_the_job_goes_on_two_nodes_and_returns_to_four(tmp_path, script) -> None:
    name, *arguments = script.split()
    line = f"srun --no-kill gridctl launch --nnodes 2:4 -- python train.py {' '.join(arguments)}"
    with (
        site_cluster(nodes=4, slurmd_timeout_s=600) as cluster,
        BatchJob(cluster, COUNTER, line, nodes=4, files=files_of(name)) as job,
    ):
        training = ResizedTraining(job.folder, name, *arguments)
        training.trains_on(4, 15)
        wait_for("a checkpoint", lambda: job.data("checkpoint", "list"))
        cluster.cut("n2")
        training.trains_on(2, 15)
        cluster.reconnect("n2")
        training.trains_on(4)
        training.stop_soon()
        job.ends("COMPLETED")
        assert (job.field("RestartCnt"), training.sizes()) == ("0", [4, 2, 4])
        assert job.data("digest")["waiting"] == []
        training.check_same_training(tmp_path / "reference")
