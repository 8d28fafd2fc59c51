"""An ordinary user's job under a real Slurm: cancel, preemption, time limits, and the pool of spares."""

import os
import re
import shlex
import signal
from pathlib import Path

import pytest

from gridctl.model.runs import Incident, Run
from support.fleets.command_line import gridctl
from support.fleets.fleet import Job
from support.fleets.followed_logs import followed_logs
from support.fleets.slurm_site import EXPORTS, BatchJob, SlurmSite, slurm_site
from support.fleets.swap_fleet import wait_for
from support.marks import in_rotation
from support.services.slurm import state
from support.services.unix_users import ALICE, BOB
from support.shell import PYTHON

pytestmark = [
    pytest.mark.timeout(1200),
]

UNATTENDED = 'auto = "unattended"\n[caps]\nnode_day = 9\nrack_hour = 9\n'
TWO = Job("exported", world=2)
#: Without spares of its own.
LINE = 'ulimit -n 900; srun --no-kill gridagent exec --auto-resume -- python "$@"'


def swap(site: SlurmSite, job: BatchJob, node: str) -> dict:
    plan = site.data("swap", "plan", node, "--job", job.name)
    assert plan["bit_identical"], plan["blockers"]
    site.do("swap", "apply", plan["id"])
    return plan


def preempt(job: BatchJob) -> None:
    requeues = job.field("RestartCnt")
    job.cluster("sbatch", "-purgent", "--exclusive", f"-w{job.nodes()[0]}", "--wrap", "sleep 1")
    is_requeued(job, requeues)


def is_requeued(job: BatchJob, before: str) -> None:
    wait_for("it is requeued", lambda: job.field("RestartCnt") != before or job.field("State") == "FAILED")
    assert int(job.field("RestartCnt")) == int(before) + 1, job.log
    job.is_protected()


@pytest.mark.rotating
def test_a_rank_borrows_from_the_pool_loses_no_step_to_a_preemption_and_ends_with_scancel() -> None:
    with slurm_site(nodes=3) as site:
        site.hold("n3")
        job = BatchJob(site, TWO, "-N2", "-wn[1-2]", line=LINE)
        job.is_protected()
        swap(site, job, "n2")
        moved = Path(f"/proc/{job.view().ranks[1].pid}")
        assert (job.nodes(), moved.stat().st_uid, site.spares("lent")) == (["n1", "n3"], ALICE.uid, ["n3"])
        assert "Max open files            900 " in (moved / "limits").read_text()
        site.do("uncordon", "n2")

        preempt(job)
        assert (job.nodes(), site.spares()) == (["n1", "n2"], ["n3"])
        steps = [line.split()[0] for line in job.run.trace().losses[1][:-1]]
        assert steps == list(map(str, range(len(steps))))

        with followed_logs(site.home.state, job.name, 1):
            site.home.policy_file.write_text(UNATTENDED)
            swap(site, job, "n2")
            site.do("uncordon", "n2")
            job.slurm("scancel", job.id)
            site.is_tidy()
        wait_for("it has ended", lambda: (job.field("State"), site.spares()) == ("CANCELLED", ["n3"]))
        assert {incident.kind for incident in site.client.view("incidents", Incident)} == {"manual"}
        output = gridctl(site.home.state, "logs", f"llm-{job.id}", "--rank=1").stdout
        moved = r"--- rank 1 moved from n2 to n3: .*\(run .*\n.*has taken over rank 1.*\n(?:.*\n)*"
        again = r"--- rank 1 started again on n2, was on n3 ---\n(?:.*\n)+"
        assert re.fullmatch(rf"--- rank 1 started on n2 ---\n(?:.*\n)*{moved}{again}{moved}", output), output
        loans = wait_for("the loans' ends", lambda: (found := site.audit("spare-loan"))[3:] and found)
        assert [loan["state"] for loan in loans] == ["lent", "returned"] * 2
        assert f"user alice (uid {ALICE.uid}), Slurm job {job.id}" in loans[0]["text"]
        secret = dict(EXPORTS)["DATA_TOKEN"].encode()
        stored = [path for path in site.root.glob("[cn][0-9]/**/*") if path.is_file()]
        assert [path for path in stored if secret in path.read_bytes()] == []


@pytest.mark.rotating
def test_the_manuals_script_is_swapped_preempted_loses_a_node_and_reaches_its_time_limit() -> None:
    with slurm_site(UNATTENDED) as site:
        cluster, job = site.cluster, BatchJob(site, TWO, "-N3")
        job.is_protected()
        cluster("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=new firmware")
        wait_for("it is swapped", lambda: job.nodes() == ["n1", "n3"] and site.audit("drain-wait")[1:])
        job.trains()

        preempt(job)
        cluster("scontrol", "update", f"JobId={job.id}", "TimeLimit=3")
        is_requeued(job, "1")
        cluster("scontrol", "update", f"JobId={job.id}", "TimeLimit=60")
        assert [record["state"] for record in site.audit("preemption")] == ["stop"]

        (lost,) = [rank for rank in job.view().ranks if rank.rank == 1]
        cluster.kill(lost.node)
        site.fleet.agents[lost.node].process.kill()
        site.fleet.agents[lost.node].process.wait()
        for pid in (int(Path(f"/proc/{lost.pid}/stat").read_text().split()[3]), lost.pid):
            os.kill(pid, signal.SIGKILL)
        cluster("scontrol", "update", f"NodeName={lost.node}", "State=DOWN", "Reason=Not responding")
        wait_for("it is recovered", lambda: lost.node not in job.nodes())
        job.trains()
        job.finish(lines_lost_max=1, repeats=True)
        assert {run["who"] for run in site.data("run", "list")} == {"policy"}


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("runbook", "step", "how"),
    [
        *(("swap", step, "TERM") for step in ("specialise", "prove", "cut", "watch")),
        ("swap", "watch", "KILL"),
        *(("recovery", step, "TERM") for step in ("", "specialise", "cut", "watch")),
    ],
)
def test_a_cancel_leaves_nothing_behind(runbook: str, step: str, how: str) -> None:
    def has_begun() -> bool:
        runs = [run for run in site.client.view("runs", Run) if run.targets and not run.gives_way]
        return not step or any(one.name == step and one.started_unix_s for run in runs for one in run.steps)

    with slurm_site(f"watch_steps = 40\n{UNATTENDED}", nodes=3) as site:
        job = BatchJob(site, TWO, "-N2", "-wn[1-2]", line=LINE)
        job.is_protected()
        job.run.pace(0.5)
        site.hold("n3")
        if runbook == "swap":
            site.do("swap", "apply", site.data("swap", "plan", "n2")["id"], "--detach")
        else:
            os.kill(job.view().ranks[1].pid, signal.SIGKILL)
        wait_for(f"step {step}", has_begun)
        site.cluster("scancel", *["--signal=KILL"] * (how == "KILL"), job.id)
        site.is_tidy()
        wait_for("the pool has its spare back", lambda: site.spares() == ["n3"])
        wait_for("Slurm is done with it", lambda: job.field("State") == "CANCELLED")


@pytest.mark.rotating
def test_a_rank_leaves_a_spare_before_its_time_limit_and_the_pool_serves_the_next_user() -> None:
    with slurm_site("auto = true\n[caps]\nnode_day = 9\nrack_hour = 9\n") as site:
        job = BatchJob(site, TWO, "-N2", "-wn[1-2]", line=LINE)
        job.is_protected()
        site.hold("n3")
        (pool,) = site.cluster("squeue", "-ho", "%A", "-n", "gridctl-spare-n3").split()
        site.cluster("scontrol", "update", f"JobId={pool}", "TimeLimit=600")
        wait_for(
            "a plan names its end",
            lambda: f"before {job.name}" in str(site.data("swap", "now", "n2", "--dry-run")["notes"]),
        )
        swap(site, job, "n2")
        site.hold("n4")
        site.cluster("scontrol", "update", f"JobId={pool}", "TimeLimit=4")
        wait_for("it moves on", lambda: job.nodes() == ["n1", "n4"])
        assert site.cluster("squeue", "-hj", pool, "-o", "%T") == "RUNNING"
        wait_for("no plan would take that spare", lambda: site.spares("barred") == ["n3"])
        job.finish()
        site.do("uncordon", "n2")
        wait_for("the pool has its spare back", lambda: site.spares() == ["n4"])
        other = BatchJob(site, TWO, "-N2", "-wn[1-2]", line=LINE, user=BOB)
        other.is_protected()
        swap(site, other, "n2")
        assert Path(f"/proc/{other.view().ranks[1].pid}").stat().st_uid == BOB.uid
        other.finish()


@pytest.mark.rotating
def test_a_drained_batch_host_is_freed_at_the_deadline() -> None:
    with slurm_site("auto = true\n") as site:
        job = BatchJob(site, TWO, "-N3")
        job.is_protected()
        wait_for("its spare", site.spares)
        notes = site.data("swap", "now", "n1", "--dry-run")["notes"]
        assert [note for note in notes if "batch script" in note and "requeues it" in note]
        assert "slurm shrink" not in str(notes)
        site.cluster("scontrol", "update", "NodeName=n1", "State=DRAIN", "Reason=new firmware")
        wait_for("its rank leaves", lambda: "n1" not in job.nodes())
        job.trains(30)
        assert [record["state"] for record in site.audit("drain-wait")] == ["begun"]
        site.home.policy_file.write_text('auto = true\n[drains]\ndeadline_s = "1s"')
        is_requeued(job, "0")
        assert state(site.cluster, "n1") == "drained new firmware"
        assert [record["state"] for record in site.audit("drain-wait")] == ["begun", "expired", "vacated"]
        job.finish()


@pytest.mark.rotating
@pytest.mark.parametrize("more", ["", "--max-restarts 2"])
def test_torchrun_with_a_spare_node_keeps_its_size_and_follows_slurms_signal(more: str) -> None:
    torchrun = (
        f"{PYTHON} -m torch.distributed.run --nnodes 2 --nproc-per-node 2 --node-rank $SLURM_NODEID"
        " --master-addr 127.0.0.1 --master-port $(cat $(dirname $SLURM_CONF)/port)"
    )
    on_node = f'exec gridagent exec --auto-resume {more} --spares 1 -- {torchrun} "$@"'
    line = f'srun sh -c {shlex.quote(on_node)} sh "$@"'
    with slurm_site() as site:
        job = BatchJob(site, Job("exported", world=4), "-N3", "--gres=gpu:2", line=line)
        job.is_protected()
        assert job.nodes() == ["n1", "n1", "n2", "n2"]
        wait_for("two spares", lambda: site.spares() == ["n3", "n3"])
        swap(site, job, "n2")
        assert job.nodes() == ["n1", "n1", "n3", "n3"]
        site.do("uncordon", "n2")
        if more:
            preempt(job)
        else:
            site.cluster("scontrol", "update", f"JobId={job.id}", "TimeLimit=3")
            is_requeued(job, "0")
            site.cluster("scontrol", "update", f"JobId={job.id}", "TimeLimit=60")
        job.finish()


@pytest.mark.rotating
@pytest.mark.parametrize("line", ["", LINE, LINE.replace("--auto-resume", "--auto-resume --max-restarts 2")])
def test_a_job_that_is_preempted_while_it_starts_is_requeued(line: str) -> None:
    with slurm_site(nodes=3) as site:
        job = BatchJob(site, TWO, "-N2" if line else "-N3", line=line)
        wait_for("it starts", lambda: "starts fresh" in job.log)
        site.cluster("sbatch", "-purgent", "--exclusive", "-N3", "--wrap", "sleep 1")
        is_requeued(job, "0")
        job.finish()


@pytest.mark.matrix
@pytest.mark.parametrize(("option", "requeues"), [*in_rotation(("--requeue", 5)), ("--no-requeue", 0)])
def test_status_75_is_requeued_a_few_times_if_the_job_allows_it(option: str, requeues: int) -> None:
    with slurm_site(nodes=2) as site:
        job = BatchJob(site, TWO, "-N2", option, line="srun gridagent exec -- sh -c 'exit 75'")
        wait_for("it fails", lambda: job.field("State") == "FAILED")
        assert int(job.field("RestartCnt")) == requeues
        assert f"Slurm job {job.id} is not requeued: it " in job.log
