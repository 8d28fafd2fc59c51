"""An ordinary user's batch job on a `SiteCluster`, with or without a fleet that root has installed there."""

import json
import os
import shutil
from collections.abc import Mapping
from pathlib import Path

from support.fleets.agents import wait_for
from support.fleets.command_line import without_error
from support.fleets.one_line import AGREED, PACE, Training, swap_live
from support.services.slurm_nodes import LOGIN, SiteCluster
from support.services.unix_users import ALICE, ROOT

HEAD = """#!/bin/bash
#SBATCH --nodes={nodes} --ntasks-per-node=1
#SBATCH --no-kill --requeue --open-mode=append --output=log
"""
LAUNCH = "gridctl launch --nproc-per-node 1 --spares 1 --hang-timeout 30s -- python train.py out stop"
MASTER = "export MASTER_ADDR=$(scontrol show hostnames | head -1) MASTER_PORT=29500\n"
UNATTENDED = 'auto = "unattended"\n[caps]\nnode_day = 9\nrack_hour = 9\n'
#: What torch, torchrun and uv leave in /tmp, also without gridctl.
_OTHERS_FILES = ("torchinductor_", "torchelastic_", "uv-")
SPARE_JOB = "#!/bin/sh\ngridagent park\n"


class InstalledFleet:
    """As the manual sets one up: a controller on the login node, and agents with default homes and ports."""

    def __init__(self, cluster: SiteCluster, policy: str = UNATTENDED) -> None:
        self._cluster = cluster
        self.home = cluster.root / "controller"
        self.spare_job = cluster.root / "spare.sbatch"
        self.spare_job.write_text(SPARE_JOB)
        (passphrase := cluster.root / "passphrase").touch(0o600)
        passphrase.write_text("not a secret of anybody")
        self._shell(f"gridctl init site --listen {LOGIN}:7440 --passphrase-file {passphrase}")
        with (self.home / "fleet.toml").open("a") as fleet_file:
            fleet_file.write(f'\n[slurm]\nspare_job = "{self.spare_job}"\n')
        (self.home / "policy.toml").write_text(policy)
        token = self._shell(f"gridctl controller start >&2; gridctl enroll 'n[1-{len(cluster.names)}]'")
        for node in cluster.names:
            serve = "setsid gridagent serve >/var/lib/gridagent.log 2>&1 </dev/null &"
            self._shell(f"gridagent join - && {{ {serve} }}", on=node, input=token)
        wait_for("all agents answer", lambda: self.ready() == len(cluster.names))

    def _shell(self, line: str, **options) -> str:
        done = self._cluster.run("sh", "-c", line, user=ROOT, env={"GRIDCTL_HOME": str(self.home)}, **options)
        assert done.returncode == 0, f"{line}: {done.stdout} {done.stderr}"
        return done.stdout

    def gridctl(self, *words: str):
        return self._cluster.run("gridctl", *words, user=ROOT, env={"GRIDCTL_HOME": str(self.home)})

    def data(self, *words: str):
        return json.loads(without_error(self.gridctl(*words, "-o", "json").stdout) or "null")

    def ready(self) -> int:
        return sum(node["reachable"] for node in self.data("nodes") or [])

    def hold(self, node: str) -> None:
        done = self.gridctl("spares", "hold", "1", "--nodes", node, *AGREED)
        assert done.returncode == 0, done.stderr
        wait_for("it is parked", lambda: node in [spare["node"] for spare in self.data("spares")])


class BatchJob:
    """Alice's job of two ranks. Without a `fleet` she types her commands on the login node, in its folder.

    `submit` are sbatch's arguments; `files` are written into the folder first, as programs.
    """

    def __init__(
        self,
        cluster: SiteCluster,
        script: Path,
        line: str = f"srun --no-kill {LAUNCH}",
        *,
        fleet: InstalledFleet | None = None,
        nodes: int = 3,
        ranks: int = 2,
        files: Mapping[str, str] = {},
        submit: tuple[str, ...] = ("job.sh",),
        environ: Mapping[str, str] = {},
    ) -> None:
        self.cluster, self.fleet = cluster, fleet
        self._node_count = len(cluster.names) if fleet else nodes
        self.folder = cluster.home(ALICE) / "project"
        self.training = Training(self.folder, script, ranks)
        for name, text in {"job.sh": f"{HEAD.format(nodes=nodes)}{line}\n", **files}.items():
            (self.folder / name).parent.mkdir(exist_ok=True)
            (self.folder / name).write_text(text)
            (self.folder / name).chmod(0o755)
        for path in (self.folder, *self.folder.rglob("*")):
            shutil.chown(path, ALICE.uid, ALICE.gid)
        self.id = ""
        if submit:
            done = cluster.run("sbatch", "--parsable", *submit, cwd=self.folder, env={**PACE, **environ})
            assert done.returncode == 0, done.stderr
            self.id = done.stdout.strip()

    def __enter__(self) -> "BatchJob":
        return self

    def __exit__(self, *_: object) -> None:
        logs = [self.folder / "log", *self.folder.glob(".gridctl/jobs/*/controller/controller.log")]
        logs += self.cluster.root.glob("controller/controller.log")
        logs += self.cluster.root.glob("disks/*/gridagent/**/spare-*.log")
        for log in (*logs, *self.folder.glob("**/*_log.*")):
            print(f"== {log}\n{log.read_text(errors='replace')[-12000:] if log.exists() else ''}")

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def field(self, name: str) -> str:
        return self.cluster.field(self.id, name)

    def gridctl(self, *words: str):
        return (
            self.fleet.gridctl(*words) if self.fleet else self.cluster.run("gridctl", *words, cwd=self.folder)
        )

    def do(self, *words: str) -> str:
        done = self.gridctl(*words)
        assert done.returncode == 0, f"{words}: {done.stdout} {done.stderr}"
        return done.stdout

    def data(self, *words: str):
        return json.loads(without_error(self.gridctl(*words, "-o", "json").stdout) or "null")

    def nodes(self) -> list[str]:
        return self.cluster("scontrol", "show", "hostnames", self.field("NodeList")).split()

    def view(self) -> dict:
        """Return the job as `gridctl jobs` shows it, once it trains."""
        return wait_for(
            "it trains", lambda: [j for j in self.data("jobs") or [] if j["state"] == "training"]
        )[0]

    def ranks(self) -> list[dict]:
        return self.data("jobs", self.view()["name"])["ranks"]

    def process_of(self, rank: int) -> int:
        """Return the machine's pid of the process with the rank's session."""
        found = self.ranks()[rank]
        return self.cluster.host_pid(found["node"], found["pid"])

    def is_protected(self) -> None:
        self.training.advances(25)
        wait_for(
            "all nodes answer",
            lambda: sum(node["reachable"] for node in self.data("nodes") or []) == self._node_count,
        )

    def takes_checkpoints(self) -> None:
        wait_for("checkpoints are on", lambda: all(rank["protection"].get("saving") for rank in self.ranks()))

    def signal_rank(self, rank: int, node: str, number: int) -> None:
        os.kill(self.cluster.host_pid(node, self.training.pid(rank)), number)

    def swap(self, node: str) -> None:
        self.do("swap", node, *AGREED)
        self.training.advances()
        self.do("uncordon", node, *AGREED)

    def swap_live(self, rank: int) -> None:
        """Move a rank to a spare that a plan promises to be bit-identical, without a restart."""
        before = self.ranks()
        node = before[rank]["node"]
        swap_live(self, node)
        self.training.advances()
        stayed = [old["session"] == new["session"] for old, new in zip(before, self.ranks(), strict=True)]
        assert stayed == [old["node"] != node for old in before]
        self.do("uncordon", node, *AGREED)

    def is_requeued(self, times: int) -> None:
        wait_for("it is requeued", lambda: self.field("RestartCnt") == str(times))
        wait_for("it runs again", lambda: self.field("State") == "RUNNING")
        self.is_protected()

    def loses_no_step_to(self, event) -> None:
        """Have the job requeued by `event`, and check that it continues at the very next step."""
        self.takes_checkpoints()
        first, requeues = len(self.training.rows(0)), int(self.field("RestartCnt"))
        event()
        self.is_requeued(requeues + 1)
        steps = [row[0] for row in self.training.rows(0)[first:]]
        assert steps == list(range(steps[0], steps[0] + len(steps)))

    def ends(self, state: str) -> None:
        """Wait for the end, and check that nothing of the job is left on its nodes."""
        nodes = self.nodes()
        wait_for("it ends", lambda: self.field("State") not in ("RUNNING", "COMPLETING"))
        assert self.field("State") == state
        for node in filter(self.cluster.daemons.__contains__, nodes):
            if self.fleet:  # whose agent keeps snapshots, and whose pool ends a spare later
                wait_for(f"{node} has no process left", lambda node=node: not self.cluster.processes(node))
                continue
            files = [name for name in self.cluster.tmp(node) if not name.startswith(_OTHERS_FILES)]
            left = (self.cluster.processes(node), self.cluster.shm(node), files)
            assert left == ([], [], []), left

    def finishes_undisturbed(self, folder: Path) -> None:
        self.training.stop_soon()
        self.ends("COMPLETED")
        self.training.check_against_torchrun(folder)
