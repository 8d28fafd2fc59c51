"""The night's fleet with any command as its job."""

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from gridagent.common.journal import read
from gridagent.wire import NodeStatus
from gridagent.wire.runner import RunnerStatus
from gridctl.client.queries import fetch_digest
from gridctl.demo import in_temporary_folder
from gridctl.demo.fleet import address, free_port
from gridctl.demo.night.fleet import JOB, NODES, POLICY, NightFleet
from gridctl.model.display.digest import Digest
from gridctl.model.fleet import Node
from support.fleets import forkserver
from support.fleets.command_line import without_error

LOCKSTEP = [sys.executable, str(Path(__file__).parents[1] / "jobs/lockstep.py")]
PLAIN = [sys.executable, "-m", "gridctl.demo.train_plain"]


class RestartFleet(NightFleet):
    """`launchers` are the processes that the test has started for the job."""

    launchers: list[subprocess.Popen[bytes]]

    @property
    def folder(self) -> Path:
        return self.root / JOB

    def execute(self, node: str, *options: str) -> list[str]:
        """Return the words between `python -m` and the command."""
        return ["gridagent", "exec", f"--home={self.root / node}", f"--job={JOB}", *options, "--"]

    def run(self, *lines: tuple[str, Sequence[str], dict[str, str]]) -> None:
        """Start (node, command, variables) each, and wait until the controller has sent the rosters."""
        self.folder.mkdir(exist_ok=True)
        self.environ["CUDA_VISIBLE_DEVICES"] = "0"  # as the spares have one
        for number, (node, command, variables) in enumerate(lines):
            self._spawn(f"{JOB} launcher {number}", list(command), node, variables)
        self.launchers = [self._children[f"{JOB} launcher {number}"] for number in range(len(lines))]
        self.wait(lambda: self.step(JOB) >= 12, "the job's first checkpoint", 240.0, JOB)
        self.until(lambda: sum(bool(r.peers) for r in self.runners()) >= self.world_size, "the rosters")

    def runners(self) -> list[RunnerStatus]:
        return [runner for node in self.statuses() for runner in node.runners]

    def statuses(self) -> list[NodeStatus]:
        return [node.status for node in self.client.view("nodes", Node) if node.status]

    def run_one_by_one(self, *options: str, command: Sequence[str] = LOCKSTEP, **variables: str) -> None:
        variables |= {"WORLD_SIZE": "3", "MASTER_ADDR": address("n1"), "MASTER_PORT": str(free_port())}
        self.run(
            *(
                (
                    node,
                    [sys.executable, "-m", *self.execute(node, *options), *command, str(self.folder)],
                    {**variables, "RANK": str(rank), "LOCAL_RANK": "0"},
                )
                for rank, node in enumerate(NODES[:3])
            )
        )

    def order(self, name: str, code: str) -> None:
        """See jobs/lockstep.py."""
        (self.folder / "order").write_text(code)
        (self.folder / "order").rename(self.folder / name)

    def trains_on(self) -> None:
        step = max(self.last_step(JOB, rank) for rank in range(self.world_size))
        self.until(lambda: self.step(JOB) > step + 12, "the job to train on", 240.0)

    def nodes_of_ranks(self) -> list[str]:
        return [self.node_of(self.pid_of(rank)) for rank in range(self.world_size)]

    def exit_statuses(self, job: str = JOB) -> list[int | None]:
        return [launcher.poll() for launcher in self.launchers]

    def ended(self) -> list[int | None]:
        self.until(lambda: None not in self.exit_statuses(), "the launchers to exit", 240.0)
        return self.exit_statuses()

    def digest(self) -> Digest:
        return fetch_digest(self.client)

    def rungs(self) -> list[str]:
        """Return how each fault was recovered, once all are."""
        self.until(lambda: all(f.outcome == "recovered" for f in self.digest().faults), "all recoveries")
        return [fault.rung for fault in self.digest().faults]

    def cli(self, *words: str, timeout_s: float = forkserver.DEADLINE_S) -> subprocess.CompletedProcess[str]:
        return forkserver.run(list(words), self.environ, "", timeout_s=timeout_s)

    def do(self, *words: str) -> str:
        done = self.cli(*words, "--yes", "--reason=a test")
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def data(self, *words: str):
        done = self.cli(*words, "-o", "json")
        assert without_error(done.stdout), done.stdout + done.stderr
        return json.loads(done.stdout)

    def notes(self) -> str:
        records = (record.data for record in read(self.home.journal))
        return "\n".join(str(text) for data in records if (text := data.get("text") or data.get("title")))


@contextmanager
def restart_fleet(
    policy: str = POLICY, spares: int = 0, script: str = "plain", kind: type[RestartFleet] = RestartFleet
) -> Iterator[RestartFleet]:
    with in_temporary_folder(lambda root: kind(root, script, nodes=NODES[: 3 + spares])) as fleet:
        fleet.start(policy, NODES[3 : 3 + spares])
        try:
            yield fleet
        except BaseException:
            print(fleet.notes(), fleet.tail(JOB), fleet.tail("controller"), sep="\n")
            raise
