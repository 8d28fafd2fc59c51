"""The night of `endurance.py --launch`: each node runs nothing but `gridctl launch`."""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from gridagent.wire.heartbeats import Member
from gridctl.client.api import Client
from gridctl.client.launched import home_of
from gridctl.common import shared_files
from gridctl.common.job_folder import DEFAULT_FOLDER, JOBS, JobFolder
from gridctl.demo.errors import DemoError
from gridctl.demo.fleet import START_S, address
from gridctl.demo.night.fleet import JOB, NODES, OPTIONS, POLICY, NightFleet
from gridctl.launch.records import members_folder

MODULES = {"ddp": "train", "fsdp": "train", "trainer": "train_trainer", "plain": "train_plain"}


class LaunchedNight(NightFleet):
    """A node that is switched on again runs the same line, and joins as a spare under a new name."""

    def __init__(self, root: Path, script: str, step_s: float) -> None:
        self._folder = JobFolder(root / DEFAULT_FOLDER / JOBS / JOB)
        self._url = ""
        super().__init__(root, script, step_s)
        self.environ["GRIDAGENT_DISCOVER"] = "0"

    @property
    def client(self) -> Client:
        """A client of whichever node leads now."""
        term = self._folder.newest_term()[1]
        if term and term.url and term.url != self._url:
            self._client.close()
            self._client, self._url = Client(home_of(self._folder, wait_s=0.0)), term.url
        return self._client

    @client.setter
    def client(self, first: Client) -> None:
        self._client = first

    def start(self, policy: str = POLICY, spare_nodes: Sequence[str] = ()) -> None:
        self._folder.top.mkdir()
        (self._folder.top / "policy.toml").write_text(policy)

    def launch(self, options: Sequence[str] = OPTIONS, job: str = JOB) -> None:
        (self.root / JOB).mkdir()
        for node in self.nodes:
            self._launch_on(node)
        self.wait(lambda: self.step(JOB) >= 5, "the job's first steps", START_S, "launch")

    def _launch_on(self, node: str) -> None:
        size = ["--nnodes=3", f"--spares={len(NODES) - 3}", f"--nproc-per-node={self.ranks_per_node}"]
        place = [f"--node-rank={NODES.index(node)}", f"--local-addr={address(node)}", f"--job={JOB}"]
        words = [sys.executable, "-m", "gridctl", "launch", *size, *place, *OPTIONS, *self._script(JOB)]
        # The ranks get another GRIDAGENT_HOME, so a node's processes are known by their login session.
        self._spawn(f"launch {node}", words, node, {"XDG_SESSION_ID": str(self.root / node)})

    def _script(self, job: str) -> list[str]:
        words = [
            "-m",
            f"gridctl.demo.{MODULES[self.script]}",
            str(self.root / job),
            f"{self.root / job}/stop",
        ]
        return words + (["--fsdp"] if self.script == "fsdp" else [])

    def signal_node(self, node: str, number: int) -> None:
        """`node` may also be the controller's name for it."""
        member = shared_files.read(members_folder(self._folder, 1) / node, Member)
        super().signal_node(NODES[member.index] if member else node, number)

    def switch_on(self, node: str) -> None:
        self.signal_node(node, signal.SIGKILL)
        self.until(lambda: not list(self._live_pids(node)), f"the processes of {node} to end")
        self._children[f"launch {node}"].wait()
        self._launch_on(node)
        self.off.discard(node)

    def kill_controller(self) -> None:
        self.until(lambda: "controller" in self.pids(), "the controller")
        os.kill(self.pids()["controller"], signal.SIGKILL)

    def revive_controller(self) -> None:
        """The launchers do that."""

    def pids(self) -> dict[str, int]:
        found = {}
        for pid in self._live_pids():
            with contextlib.suppress(OSError):
                words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
                found |= {"controller": pid} if "gridctl.control.in_folder" in words else {}
                found |= {f"agent {pid}": pid} if "serve" in words else {}
        return found

    def exit_statuses(self, job: str = JOB) -> list[int | None]:
        return [self._children[f"launch {node}"].poll() for node in self.nodes]

    def finish(self, job: str = JOB) -> int:
        """A node that was still waiting for a place would start the job anew."""
        self.until(lambda: len(self.pids()) == len(self.nodes) + 1, "all nodes to join")
        steps = super().finish(job)
        if any(statuses := self.exit_statuses()):
            raise DemoError(f"the launchers have exited with {statuses}", self.tail("launch"))
        return steps

    def run_undisturbed(self, steps: int) -> None:
        """Under torchrun, with nothing of gridctl beside it."""
        (self.root / "control").mkdir()
        torchrun = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={self.world_size}"]
        (self.root / "control" / "stop").write_text(str(steps))
        self._spawn("control", [sys.executable, *torchrun, *self._script("control")], "control")

    def _live_pids(self, node: str = "") -> Iterator[int]:
        for pid in super()._live_pids():
            with contextlib.suppress(OSError):
                variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
                if not node or f"XDG_SESSION_ID={self.root / node}".encode() in variables:
                    yield pid
