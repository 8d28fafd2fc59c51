"""A demo fleet whose nodes can lose power, and whose processes are expected to die."""

import contextlib
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from gridagent.common.host.fsync import write_file
from gridctl.client.api import Client, is_listening
from gridctl.demo.errors import DemoError
from gridctl.demo.fleet import POLL_S, READY_S, START_S, DemoFleet, read_log
from gridctl.errors import GridctlError
from gridctl.model.fleet import Job, Spare

JOB = "night"
NODES = ("n1", "n2", "n3", "n4", "n5")
#: Script -> the framework whose demo script it is, and its options.
SCRIPTS = {
    "ddp": ("", ()),
    "fsdp": ("", ()),
    "trainer": ("trainer", ("--framework",)),
    "plain": ("plain", ()),
}
#: Months of faults come within minutes here, which would rightly trip the breaker and quarantine every node.
POLICY = 'auto = "unattended"\ncaps = {rack_hour = 32, fleet_hour_min = 32}\nquarantine.faults_30d = 1000\n'
#: Steps are so short that a hang need not last five minutes.
OPTIONS = ("--max-restarts=1000", "--hang-timeout=10")
_SAVE_S = 2.0


class NightFleet(DemoFleet):
    """Three nodes of a job, and two of spares. `step_s` is how long a step takes at least."""

    def __init__(self, root: Path, script: str, step_s: float = 0.1, nodes: tuple[str, ...] = NODES) -> None:
        super().__init__(root, 2 if script == "fsdp" else 1, nodes)
        self.script, self.client = script, Client(self.home)
        self.environ["GRIDCTL_DEMO_STEP_S"] = str(step_s)
        self.save_steps = max(1, round(_SAVE_S / step_s))  #: of the plain script
        self.environ["GRIDCTL_DEMO_SAVE_STEPS"] = str(self.save_steps)
        self.environ.pop("PYTHONDONTWRITEBYTECODE")  # or each restart would compile what it imports
        self.off: set[str] = set()  #: nodes without power
        self.spoilt_unix_s: list[tuple[float, float]] = []  #: from a bad loss to the end of its rollback
        self.silent_writers: list[int] = []  #: descriptors of the pipes on which ranks have blocked

    def close(self) -> None:
        super().close()
        while self.silent_writers:
            os.close(self.silent_writers.pop())

    def start(self, policy: str = POLICY, spare_nodes: Sequence[str] = NODES[3:]) -> None:
        """Start the agents, the spares and the controller."""
        hardware = {
            "gpus": 0,
            "gpu_model": "none (CPU demo)",
            "driver": "none",
            "sources": [],
        }
        test = {"load": ["sleep", "1"]}  # the acceptance test of a node that has come back
        self.write_nodes(
            {n: {**hardware, **test, "snapshot_memory": str(self._memory(n))} for n in self.nodes}
        )
        for node in self.nodes:
            self._memory(node).mkdir()
        self.home.policy_file.write_text(policy)
        self.start_agents(drill=False)
        for node in spare_nodes:
            self.start_spares(self.ranks_per_node, node)
        self.start_controller().close()

    def launch(self, options: Sequence[str] = OPTIONS, job: str = JOB) -> None:
        """Start the script with these options of `gridagent exec`, and wait for its first steps."""
        framework, own = SCRIPTS[self.script]
        self.start_job(job, fsdp=self.script == "fsdp", framework=framework, options=[*own, *options])
        self.wait(lambda: self.step(job) >= 5, "the job's first steps", START_S, job)

    def launch_by_torchrun(self) -> None:
        """Start the plain script without gridctl, as a peer to compare with."""
        (folder := self.root / JOB).mkdir()
        argv = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=3"]
        argv += ["--max-restarts=1000", "-m", "gridctl.demo.train_plain", str(folder), str(folder / "stop")]
        # With one store for all attempts, new gloo workers read the addresses of dead ones.
        self._spawn("torchrun", argv, NODES[0], {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})
        self.wait(lambda: self.step(JOB) >= 5, "the job's first steps", START_S, "torchrun")

    def until(self, ready: Callable[[], object], what: str, timeout_s: float = READY_S) -> None:
        """Like `wait`, but processes may die meanwhile, and so may the controller. Raises `DemoError`."""
        until_s = time.monotonic() + timeout_s
        while time.monotonic() < until_s:
            with contextlib.suppress(GridctlError):
                if ready():
                    return
            time.sleep(POLL_S)
        raise DemoError(f"timed out after {timeout_s:.0f} s waiting for {what}", self.tail("controller"))

    def job(self) -> Job:
        """Return the job as the controller sees it. Raises `GridctlError`."""
        if (found := next((j for j in self.client.view("jobs", Job) if j.name == JOB), None)) is None:
            raise DemoError("the controller does not know the job")
        return found

    def parked(self) -> list[Spare]:
        return [spare for spare in self.client.view("spares", Spare) if spare.state == "parked"]

    def pid_of(self, rank: int) -> int:
        """Return the process that logged the rank's last step."""
        return int(str(self.last_row(rank)[3]))

    def node_of(self, pid: int) -> str:
        return next((node for node in self.nodes if pid in self._live_pids(node)), "")

    def children_of(self, parent: int) -> list[int]:
        found = []
        for pid in self._live_pids():
            with contextlib.suppress(OSError):
                stat = Path(f"/proc/{pid}/stat").read_text()
                if int(stat.rpartition(")")[2].split()[1]) == parent:
                    found.append(pid)
        return found

    def last_row(self, rank: int, job: str = JOB) -> list[object]:
        """Like the end of `read_log`, without reading hours of it."""
        with (
            contextlib.suppress(OSError, IndexError),
            (self.root / job / f"rank-{rank}.jsonl").open("rb") as log,
        ):
            log.seek(max(0, log.seek(0, os.SEEK_END) - 512))
            row: list[object] = json.loads(log.read().split(b"\n")[-2])
            return row
        return [-1, "", 0.0, 0]

    def last_step(self, job: str, rank: int) -> int:
        return int(str(self.last_row(rank, job)[0]))

    def signal_node(self, node: str, number: int) -> None:
        """Signal all processes of a node. They are stopped first, so that none sees another die."""
        for sent in (signal.SIGSTOP, signal.SIGSTOP, number):
            for pid in list(self._live_pids(node)):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, sent)
        self.off.add(node)

    def switch_on(self, node: str) -> None:
        """Boot a node: nothing of its processes or its memory is left, and only its agent starts."""
        self.signal_node(node, signal.SIGKILL)
        self.until(lambda: not list(self._live_pids(node)), f"the processes of {node} to end")
        self._children[f"agent {node}"].wait()
        shutil.rmtree(self._memory(node))
        self._memory(node).mkdir()
        self._start_agent(node)
        self.off.discard(node)

    def kill_controller(self) -> None:
        child = self._children.pop("controller")
        child.kill()
        child.wait()

    def revive_controller(self) -> None:
        self._spawn_controller()
        self.until(lambda: is_listening(self.home), "the controller")

    def pids(self) -> dict[str, int]:
        """Return the controller's and the agents' processes, by name."""
        return {name: c.pid for name, c in self._children.items() if name.startswith(("agent", "controller"))}

    def exit_statuses(self, job: str = JOB) -> list[int | None]:
        """Return what the launcher of each rank has seen."""
        return [self._children[f"{job} rank {rank}"].poll() for rank in range(self.world_size)]

    def finish(self, job: str = JOB) -> int:
        """End the job normally, and return its number of steps."""
        stop = max(self.last_step(job, rank) for rank in range(self.world_size)) + 10
        write_file(self.root / job / "stop", str(stop).encode(), None, durable=False)
        done = [self.root / job / f"digests-{rank}.json" for rank in range(self.world_size)]
        self.until(lambda: all(path.exists() for path in done), "the job to finish")
        self.until(lambda: None not in self.exit_statuses(job), "its launchers to exit")
        return stop

    def differences(self, steps: int) -> list[str]:
        """Run the same job undisturbed, and return where any logged loss, or the final state, differs."""
        self._children = {name: child for name, child in self._children.items() if child.poll() is None}
        self.environ["GRIDCTL_DEMO_STEP_S"] = "0"
        self.run_undisturbed(steps)
        self.stop_job("control", steps, 300.0 + steps)
        found = []
        for rank in range(self.world_size):
            right = {row[0]: row[1] for row in read_log(self.root / "control", rank)}
            rows = [row for row in read_log(self.root / JOB, rank) if not self._is_spoilt(row)]
            found += [f"rank {rank}, step {row[0]}" for row in rows if right.get(row[0]) != row[1]][:1]
            proofs = [(self.root / job / f"digests-{rank}.json").read_text() for job in (JOB, "control")]
            if json.loads(proofs[0]) != json.loads(proofs[1]):
                found.append(f"the final state of rank {rank}")
        return found

    def _is_spoilt(self, row: Sequence[object]) -> bool:
        return any(began <= float(str(row[2])) <= ended for began, ended in self.spoilt_unix_s)

    def run_undisturbed(self, steps: int) -> None:
        """Start the script once more, as the job "control"."""
        self.home.policy_file.write_text("")
        self.start_job("control", fsdp=self.script == "fsdp", framework=SCRIPTS[self.script][0])
        (self.root / "control" / "stop").write_text(str(steps))

    def _memory(self, node: str) -> Path:
        return self.root / f"{node}.shm"
