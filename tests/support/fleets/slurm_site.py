"""A real Slurm with preemption, agents as root, and the manual's batch script of an ordinary user."""

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

from gridctl.model import fleet as model
from gridctl.model.runs import Incident
from support.fleets.agents import Agent, free_port
from support.fleets.fleet import JOBS, Job, Run
from support.fleets.maintenance_site import Site, SiteFleet
from support.fleets.swap_fleet import wait_for
from support.services.slurm import Cluster, state
from support.services.unix_users import ALICE, ROOT, User, open_folder
from support.shell import PYTHON

EXAMPLE = Path(__file__).parents[3] / "docs/examples/train.sbatch"
#: A requeued job waits for its credentials to expire. The partition `urgent` preempts.
SETTINGS = {
    "munge.sock\n": "munge.sock,cred_expire=5\n",
    "KillWait=1": "KillWait=20\nPreemptType=preempt/partition_prio\nPreemptMode=REQUEUE",
    "State=UP": "State=UP GraceTime=60 PriorityTier=1\n"
    "PartitionName=urgent Nodes=ALL PriorityTier=9 PreemptMode=OFF",
}
EXPORTS = (("RATE", "0.01"), ("DATA_TOKEN", "tok-5e3cr3t-0123456789"))


class RootFleet(SiteFleet):
    def agent(self, name: str = "n1", config: str = "") -> Agent:
        self.root.chmod(0o755)
        made = super().agent(name, config)
        made.within = ROOT.prefix
        return made


class SlurmSite(Site):
    """All nodes share one machine, so `gridagent` on the jobs' PATH picks the node's home and a free port."""

    fleet_type = RootFleet

    def __init__(self, cluster: Cluster, policy: str) -> None:
        self.cluster, root = cluster, cluster.root
        super().__init__(
            len(cluster.names), f'[slurm]\nconf = "{root}/slurm.conf"\nspare_job = "{root}/spare"\n'
        )
        self.home.policy_file.write_text(policy)
        (root / "bin").mkdir()
        cluster.hook("bin/python", f'exec {PYTHON} "$@"')
        cluster.hook(
            "bin/gridagent",
            f"export GRIDAGENT_HOME={self.root}/$SLURMD_NODENAME MASTER_ADDR=127.0.0.1 OMP_NUM_THREADS=1\n"
            f'export MASTER_PORT=$(cat {root}/port)\nexec {PYTHON} -m gridagent "$@"',
        )
        cluster.hook("spare", f"#SBATCH --gres=gpu:1\nexec {root}/bin/gridagent park")

    def spares(self, wanted: str = "parked") -> list[str]:
        return sorted(
            spare.node for spare in self.client.view("spares", model.Spare) if spare.state == wanted
        )

    def hold(self, node: str) -> None:
        self.do("spares", "hold", "1", "--nodes", node)
        wait_for("the pool has it", lambda: node in self.spares())

    def audit(self, what: str) -> list[dict]:
        return self.data("audit", "show", "--what", what)

    def processes_of(self, user: User) -> list[str]:
        """Those that work in this site's folders: another test may have the same user."""
        found = []
        for folder in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if folder.stat().st_uid == user.uid and (folder / "cwd").readlink().is_relative_to(self.root):
                    found.append((folder / "cmdline").read_text(errors="replace").replace("\0", " "))
        return found

    def is_tidy(self) -> None:
        """Wait until nothing is left of the users' jobs: no process, run, incident, cordon or drain."""

        def left() -> list:
            found = [
                *self.processes_of(ALICE),
                *(i.title for i in self.client.view("open-incidents", Incident)),
            ]
            found += [n.name for n in self.client.view("nodes", model.Node) if model.state_of(n) != "ready"]
            found += [run["id"] for run in self.data("run", "list") if run["state"] in ("running", "held")]
            return found + [name for name in self.cluster.names if "drain" in state(self.cluster, name)]

        try:
            wait_for("nothing is left", lambda: not left())
        except AssertionError:
            raise AssertionError(left()) from None


class BatchJob:
    """`line` replaces the example's srun line; `options` override its #SBATCH lines."""

    def __init__(self, site: SlurmSite, job: Job, *options: str, line: str = "", user: User = ALICE) -> None:
        self.site, self.cluster, self.user = site, site.cluster, user
        self.run = run = Run(site.fleet, replace(job, steps=100_000, env=EXPORTS), f"out-{free_port()}")
        os.chown(run.folder, user.uid, user.gid)
        run.pace(0.1)
        text = EXAMPLE.read_text()
        exports = "".join(f"export {name}={value}\n" for name, value in EXPORTS)
        (script := run.folder / "train.sbatch").write_text(
            re.sub("(?m)^srun .*", lambda found: exports + (line or found[0]), text)
        )
        (self.cluster.root / "port").write_text(str(free_port()))
        words = [JOBS / "zoo.py", run.folder, run.job.steps, job.kind, *job.args, "attempt"]
        self.id = self.slurm(
            "sbatch", "--parsable", "--ntasks-per-node=1", "--gres=gpu:1", *options, script, *words
        )
        self.name = f"llm-{self.id}.uid{user.uid}"

    def slurm(self, *words: object) -> str:
        environment = {**self.cluster.environment, "PATH": f"{self.cluster.root}/bin:{os.environ['PATH']}"}
        done = self.user.run(*words, env=environment, cwd=self.run.folder)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    @property
    def log(self) -> str:
        return "".join(path.read_text(errors="replace") for path in self.run.folder.glob("slurm-*.out"))

    def field(self, name: str) -> str:
        return self.cluster("squeue", "-tall", "-hj", self.id, "-O", name)

    def view(self) -> model.Job | None:
        return next((job for job in self.site.client.view("jobs", model.Job) if job.name == self.name), None)

    def nodes(self) -> list[str]:
        return [rank.node for rank in self.view().ranks]

    def trains(self, steps: int = 10) -> None:
        goal = self.run.steps(0) + steps

        def poll() -> bool:
            assert self.field("State") not in ("FAILED", "COMPLETED", "CANCELLED", "TIMEOUT"), self.log
            return self.run.steps(0) >= goal and (job := self.view()) is not None and job.state == "training"

        wait_for("the job trains", poll)

    def is_protected(self) -> None:
        self.trains()
        wait_for("checkpoints are on", lambda: all(rank.protection.saving for rank in self.view().ranks))
        self.trains(3)

    def finish(self, lines_lost_max: int = 0, *, repeats: bool = False) -> None:
        """End the job. It must have the undisturbed run's losses, and no step twice unless it `repeats`."""
        run = self.run
        run.limit(0)
        run.write("stop", str(last := run.steps(0) + 8))
        run.let_run()
        wait_for("it ends", lambda: self.field("State") not in ("RUNNING", "COMPLETING"))
        assert self.field("State") == "COMPLETED", self.cluster("scontrol", "show", "job", self.id) + self.log
        found, wanted = run.trace(), self.site.fleet.start_alone(run.job, stop=last).finish()
        assert found.digests == wanted.digests
        for rank, lines in wanted.losses.items():
            trained = list(dict.fromkeys(found.losses[rank])) if repeats else found.losses[rank]
            assert trained == [line for line in lines if line in trained]
            assert len(lines) - len(trained) <= lines_lost_max


@contextlib.contextmanager
def slurm_site(policy: str = "", nodes: int = 4) -> Iterator[SlurmSite]:
    with open_folder() as folder, contextlib.ExitStack() as stack:
        with mock.patch.object(tempfile, "tempdir", str(folder)):
            cluster = stack.enter_context(
                contextlib.closing(Cluster(nodes, settings=SETTINGS, within=ROOT.prefix))
            )
            cluster.up()
            site = stack.enter_context(contextlib.closing(SlurmSite(cluster, policy)))
        try:
            yield site
        finally:
            for log in (*folder.glob("*/out-*/slurm-*.out"), *folder.glob("*/n*/**/spare-*.log")):
                print(f"== {log}\n{log.read_text(errors='replace')[-5000:]}")
            cluster.kill_jobs()
