"""Real jobs under a real Slurm: a maintenance of all their nodes, pools of spares, shrinking, DOWN."""

import json
import os
import shlex
import signal
from collections.abc import Iterator
from contextlib import closing

import pytest

from gridctl.cli.exits import Exit
from support.fleets.agents import DEADLINE_S, free_port
from support.fleets.command_line import gridctl
from support.fleets.fleet import JOBS, Job, Run
from support.fleets.forkserver import shared
from support.fleets.maintenance_site import Site, site_of
from support.fleets.swap_fleet import wait_for
from support.services.slurm import Cluster, state
from support.shell import PYTHON

AGENT = f"exec {PYTHON} -m gridagent"
#: srun ends the job 15 s after any task has ended, and at once if it has failed.
IMPATIENT = "--wait=15 --kill-on-bad-exit=1"
TORCHRUN = "-m torch.distributed.run --nnodes=3 --node-rank=$SLURM_NODEID --master-port=$MASTER_PORT"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with closing(Cluster()) as made:
        made.up()
        yield made


@pytest.fixture
def site(cluster: Cluster) -> Iterator[Site]:
    rest, root = f"http://127.0.0.1:{cluster.rest_port}", cluster.root
    with site_of(
        4, f'[slurm]\nconf = "{root}/slurm.conf"\nrest = "{rest}"\nspare_job = "{root}/spare"\n'
    ) as made:
        cluster.hook("spare", f"#SBATCH --gres=gpu:1\n{AGENT} park --home {made.root}/$SLURMD_NODENAME")
        yield made
        cluster("scancel", "--signal=KILL", "--user=root")


class Training:
    """A job of three ranks that sbatch starts, until `finish`."""

    def __init__(
        self,
        cluster: Cluster,
        site: Site,
        nodes: int,
        options: str = "",
        srun: str = "--wait=0",
        launcher: str = "",
    ) -> None:
        self.cluster, self.site, self.run = cluster, site, Run(site.fleet, Job(steps=100_000), "llm")
        self.run.pace(0.1)
        steps = f"{self.run.job.steps} ddp{' attempt' * (srun == IMPATIENT)}"
        script = f"{PYTHON} {shlex.quote(str(JOBS / 'zoo.py'))} {self.run.folder} {steps}"
        there = f"--home {site.root}/$SLURMD_NODENAME --job llm {options}"
        cluster.hook("rank", f"exec {PYTHON} {launcher} -m gridagent exec {there} -- {script}")
        meet = f"export MASTER_ADDR=127.0.0.1 MASTER_PORT={free_port()}"
        cluster.hook("job", f"#SBATCH --no-kill\n{meet}\nsrun --no-kill {srun} rank")
        self.id = cluster("sbatch", "--parsable", f"-wn[1-{nodes}]", "--gres=gpu:1", "job")
        self.run.wait_step(5)

    def squeue(self, form: str) -> str:
        return self.cluster("squeue", "-hj", self.id, "-o", form)

    def finish(self) -> None:
        """Stop the job and check that every step ran once and matches the undisturbed run."""
        run = self.run
        run.limit(0)
        run.write("stop", str(last := run.steps(0) + 5))
        run.let_run()
        wait_for("it ends", lambda: not self.squeue("%T"))  # a job of the pool stays, for the next rank
        assert run.trace() == self.site.fleet.start_alone(run.job, stop=last).finish()


def parked(site: Site) -> list[str]:
    return sorted(item["node"] for item in site.data("spares") if item["state"] == "parked")


@pytest.mark.rotating
def test_every_node_is_serviced_and_the_job_never_stops(cluster: Cluster, site: Site) -> None:
    """In the middle slurmctld is killed and restarted, and slurmrestd stays down."""
    job = Training(cluster, site, 4, "--spares 1")
    wait_for("the spare is parked", lambda: parked(site) == ["n4"])
    name = site.begin("n[1-4]")
    site.says(name, "n4", "renewed")
    with site.holding("renew"):
        (out,) = wait_for("a rank has left the next", lambda: site.called("renew")[1:])
        assert state(cluster, out).startswith("draining gridctl: cordoned")
        cluster.kill("slurmrestd")
        cluster.kill("slurmctld")
    site.says(name, out, "slurmctld")
    cluster.start("slurmctld")
    assert site.until(name, "done") == dict.fromkeys(cluster.names, "renewed")
    assert sorted(site.called("renew")) == sorted(site.called("load")) == cluster.names
    assert (job.squeue("%T %N"), {state(cluster, item)[-5:] for item in cluster.names}) == (
        "RUNNING n[1-4]",
        {" none"},
    )
    job.finish()
    assert "JobState=COMPLETED" in (ended := cluster("scontrol", "show", "job", job.id))
    assert "Restarts=0" in ended
    acts = site.data("audit", "show", "--what", "visit")
    assert [act["node"] for act in acts if act["state"] == "renewed"] == site.called("renew")
    assert [item["state"] for item in site.data("run", "list")] == ["done"] * 3
    assert site.data("incidents") == []
    gridctl(site.home.state, "audit", "verify")


@pytest.mark.rotating
def test_manual_changes_in_slurm_during_a_maintenance_are_not_overridden(
    cluster: Cluster, site: Site
) -> None:
    """A drain of a waiting node, a drain over gridctl's own, and a reservation that starts early."""
    cluster(
        "scontrol", "create", "ReservationName=bo", "Nodes=n3", "Users=root", "Start=now+9000", "Duration=90"
    )
    with site.holding("renew"):
        name = site.begin("n[1-4]")
        wait_for("the first is out", lambda: site.called("renew"))
        for node in ("n1", "n2"):
            cluster("scontrol", "update", f"NodeName={node}", "State=DRAIN", "Reason=bad cable")
        cluster("scontrol", "update", "ReservationName=bo", "StartTime=now")
    site.says(name, "n4", "renewed")
    site.says(name, "n3", "someone else's reservation bo")
    assert site.called("renew") == ["n1", "n4"]
    cluster("scontrol", "delete", "ReservationName=bo")
    assert site.until(name, "ended") == {"n1": "renewed", "n2": "left", "n3": "renewed", "n4": "renewed"}
    assert [state(cluster, node) for node in ("n1", "n2")] == ["drained bad cable"] * 2


@pytest.mark.matrix
def test_a_script_that_fails_at_its_start_ends_the_job_with_its_spare(cluster: Cluster, site: Site) -> None:
    there = f"--home {site.root}/$SLURMD_NODENAME --job llm --spares 1"
    cluster.hook("rank", f"{AGENT} exec {there} -- {PYTHON} -c 'exit(9)'")
    number = cluster("sbatch", "--parsable", "-N3", "--wrap", "srun --wait=0 rank")
    wait_for("it ends", lambda: "ExitCode=9:0" in cluster("scontrol", "show", "job", number))
    assert "no more heartbeats" not in (cluster.root / f"slurm-{number}.out").read_text(), (
        "no task waited for the heartbeat timeout"
    )


@pytest.mark.rotating
def test_a_pool_is_held_and_released(cluster: Cluster, site: Site) -> None:
    cluster("scontrol", "update", "NodeName=n1", "State=DRAIN", "Reason=bad cable")
    assert "n[2-3]" in site.do("spares", "hold", "1", "--per-rack")
    assert "is already that large" in site.do("spares", "hold", "1", "--per-rack")
    wait_for("they are parked", lambda: parked(site) == ["n2", "n3"])
    assert [item["switch"] for item in site.data("topology")] == ["r0", "r0", "r1", "r1"]
    site.do("spares", "release")
    wait_for("Slurm has them back", lambda: not cluster("squeue", "-h") and not parked(site))


@pytest.mark.rotating
def test_a_rank_goes_to_the_pool_in_another_rack_and_its_node_leaves_the_job(
    cluster: Cluster, site: Site
) -> None:
    job = Training(cluster, site, 3)
    site.do("spares", "hold", "1")
    wait_for("it is parked", lambda: parked(site) == ["n4"])
    assert "rank 1 of llm is training" in site.do("slurm", "shrink", "n2", expect=Exit.REFUSED)
    plan = site.data("swap", "plan", "n2")
    assert plan["bit_identical"], plan["blockers"]
    assert "rack r1" in plan["ranking"][0]["reasons"]
    assert "drains at job end" in json.dumps(plan["notes"])
    site.do("swap", "apply", plan["id"])
    assert "n4 stays" in site.do("spares", "release", expect=Exit.REFUSED)
    site.do("slurm", "shrink", "n2")
    wait_for("it is drained", lambda: state(cluster, "n2").startswith("drained gridctl"))
    assert job.squeue("%T %N") == "RUNNING n[1,3]"
    job.run.wait_step(job.run.steps(0) + 5)
    job.finish()
    assert "ExitCode=0:0" in (ended := cluster("scontrol", "show", "job", job.id)), (
        ended + (cluster.root / f"slurm-{job.id}.out").read_text()
    )


@pytest.mark.rotating
def test_one_node_after_the_other_leaves_a_live_job_for_repair(cluster: Cluster, site: Site) -> None:
    """Each comes back as a job of the pool, and takes the next one's rank."""
    job = Training(cluster, site, 4, "--spares 1")
    wait_for("the spare is parked", lambda: parked(site) == ["n4"])
    name = site.begin("n[2-4]", "--work", "repair")
    for _ in range(3):
        (entry,) = wait_for(
            "a node is ready for manual work",
            lambda: [v for v in site.show(name).entries if "ready for manual" in v.why],
        )
        assert not cluster("squeue", "-htR", "-w", entry.node)
        site.do("maintain", "done", name, entry.node)
    site.until(name, "done")
    assert job.squeue("%T %N") == "RUNNING n1"
    site.do("spares", "release")
    job.finish()


@pytest.mark.rotating
def test_setting_an_evacuated_node_down_ends_no_job(cluster: Cluster, site: Site) -> None:
    job = Training(cluster, site, 4, "--spares 1")
    wait_for("the spare is parked", lambda: parked(site) == ["n4"])
    site.do("swap", "apply", site.data("swap", "plan", "n2")["id"])
    assert "ends no job" in site.do("slurm", "down", "n2")
    wait_for("it has left the job", lambda: job.squeue("%T %N") == "RUNNING n[1,3-4]")
    job.run.wait_step(job.run.steps(0) + 5)
    job.finish()


@pytest.mark.rotating
@pytest.mark.parametrize("launcher", ["", TORCHRUN], ids=["srun", "srun-torchrun"])
def test_srun_sees_neither_a_swap_nor_a_kill(
    cluster: Cluster, site: Site, launcher: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = Training(cluster, site, 3, srun=IMPATIENT, launcher=launcher)
    shared()  # later tests get this fork server: it must not have the variable
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    spares = [site.fleet.park(job.run) for _ in range(2)]
    site.do("swap", "apply", site.data("swap", "plan", "n2")["id"])
    job.run.limit(held := job.run.steps(0) + 5)
    wait_for("rank 0 waits", lambda: (job.run.folder / f"waits-0-{held}").exists())
    os.kill(next(item.pid for item in site.fleet.ranks("llm") if item.rank == 0), signal.SIGKILL)
    job.run.limit(job.run.job.steps)
    wait_for(
        "the other ranks are stalled",
        lambda: [r.state for r in site.fleet.ranks("llm")].count("standing") == 2,
    )
    site.do("swap", "apply", site.data("recover", "rank", "llm")["id"])
    job.run.wait_step(job.run.steps(0) + 170)  # at 0.1 s each
    job.finish()
    ended = cluster("scontrol", "show", "job", job.id) + (cluster.root / f"slurm-{job.id}.out").read_text()
    assert ("JobState=COMPLETED" in ended, "ExitCode=0:0" in ended) == (True, True), ended
    assert [spare.process.wait(DEADLINE_S) for spare in spares] == [0, 0]


def test_down_only_drains_unless_the_job_that_it_would_end_is_named(cluster: Cluster, site: Site) -> None:
    number = cluster("sbatch", "--parsable", "--no-requeue", "-wn[1-2]", "--wrap", "srun sleep 600")
    wait_for("it runs", lambda: cluster("squeue", "-ho", "%T") == "RUNNING")
    assert f"--end-job {number}" in site.do("slurm", "down", "n2")
    assert (state(cluster, "n2").split()[0], cluster("squeue", "-ho", "%T")) == ("draining", "RUNNING")
    site.do("slurm", "down", "n2", "--end-job", number)
    wait_for("it has ended", lambda: "JobState=NODE_FAIL" in cluster("scontrol", "show", "job", number))


@pytest.mark.rotating
def test_somebody_elses_drains_become_swaps_and_stay_theirs(cluster: Cluster, site: Site) -> None:
    """Two nodes are drained at once. With one spare, the second waits until the first is resumed."""

    def history() -> list[tuple[str, str]]:
        return [(act["node"], act["state"]) for act in site.data("audit", "show", "--what", "drain-wait")]

    site.home.policy_file.write_text("auto = true")
    job = Training(cluster, site, 4, "--spares 1")
    wait_for("the spare is parked", lambda: parked(site) == ["n4"])
    cluster("scontrol", "update", "NodeName=n[2-3]", "State=DRAIN", "Reason=new firmware")
    wait_for("the first is vacated", lambda: ("n2", "vacated") in history())
    site.kill_controller()
    (waiting,) = site.data("incidents")
    assert waiting["title"].startswith("n3 is being drained in Slurm: new firmware")
    assert state(cluster, "n2") == "draining new firmware"
    cluster("scontrol", "update", "NodeName=n2", "State=RESUME")
    wait_for("the second is vacated", lambda: ("n3", "vacated") in history())
    assert history() == [("n2", "begun"), ("n3", "begun"), ("n2", "vacated"), ("n3", "vacated")]
    runs = sorted((run["node"], run["targets"], run["state"]) for run in site.data("run", "list"))
    assert runs == [("n2", ["n4"], "done"), ("n3", ["n2"], "done")]
    assert site.data("incidents") == site.data("audit", "show", "--what", "slurm-drain") == []
    site.do("slurm", "shrink", "n3")
    wait_for("it is drained", lambda: state(cluster, "n3") == "drained new firmware")
    job.finish()
