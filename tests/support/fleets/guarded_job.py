"""A job of one rank, without launcher, agent or controller: only its script, under the real file guards.

Each start is a fork of one process that has imported the frameworks, and so takes a fraction of a second.
"""

import json
import os
import signal
import socket
import threading
import uuid
from dataclasses import dataclass
from pathlib import Path

from gridagent.inject import constants
from support.fleets import forkserver
from support.fleets.agents import free_port
from support.fleets.one_line import COMMAND, Training

LIBRARIES = ("torch._dynamo", "transformers.trainer", "lightning.pytorch", "gridagent.wire.runner")


@dataclass
class Start:
    """How a process of the job has ended."""

    status: int
    log: str
    reports: list[dict]  #: what it has told its runner

    def told(self, field: str) -> list:
        """Return the values that it has reported for a field, but for empty ones."""
        return [report[field] for report in self.reports if report.get(field)]


class GuardedJob(Training):
    """`framework` saves in its own format, as without an adapter; "" is a plain loop."""

    def __init__(self, folder: Path, script: Path, framework: str = "") -> None:
        super().__init__(folder, script, 1)
        self.job().saves.mkdir(parents=True)
        self.stop_at(4000)
        self._start = 0
        self._attempt = 0
        self.environ = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder.parent),
            "GRIDCTL_DEMO_STEP_S": "0",
            **dict.fromkeys(("RANK", "LOCAL_RANK", "GROUP_RANK"), "0"),
            **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), "1"),
            "MASTER_ADDR": "127.0.0.1",
            "TORCHELASTIC_RUN_ID": "test",
            constants.LEVEL: constants.CHECKPOINT if framework else constants.RESTART,
            constants.FRAMEWORK: framework,
            constants.FRAMEWORK_SAVES: "1",
            constants.SAVES_FOLDER: str(self.job().saves),
        }

    def steps(self) -> list[int]:
        return [row[0] for row in self.rows(0)]

    def run_unguarded(self, *words: str) -> Start:
        """Run the script as torchrun would."""
        return self._run([*COMMAND[1:], *words], {})

    def launch(self, *words: str, **options) -> Start:
        """Begin or continue the job, as `gridctl launch` does. See `restart` for the options."""
        self._start += 1
        self._attempt = -1
        self.job().start(self._start).mkdir(parents=True)
        (self.job().start(self._start) / "start.json").touch()
        return self.restart(*words, **options)

    def restart(self, *words: str, killed_after: int = 0, stopped_after: int = 0, how: str = "") -> Start:
        """Run the script again, as a runner does, until it ends or gets a signal after so many steps."""
        self._attempt += 1
        variables = {
            constants.START_FOLDER: str(self.job().start(self._start)),
            "GRIDAGENT_ATTEMPT": str(self._attempt),
            "HOW": how,
        }
        if killed_after or stopped_after:
            number = signal.SIGKILL if killed_after else signal.SIGTERM
            variables["SIGNAL_AFTER"] = f"{number:d} {killed_after or stopped_after}"
        return self._run([str(forkserver.JOBS / "guarded_start.py"), *COMMAND[1:], *words], variables)

    def _run(self, words: list[str], variables: dict[str, str]) -> Start:
        name = uuid.uuid4().hex
        log = self.folder.parent / f"{name}.log"
        reports: list[dict] = []
        self.environ["MASTER_PORT"] = str(free_port())
        environ = {**self.environ, **variables, "GRIDAGENT_RUNNER_SOCKET": name}
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as runner:
            runner.bind(f"\0{name}")
            listener = threading.Thread(target=_collect, args=(runner, reports))
            listener.start()
            try:
                streams = (os.devnull, str(log), str(log))
                server = forkserver.shared(LIBRARIES)
                process = server.fork("python", ["python", *words], environ, streams, str(self.folder))
                status = process.wait(forkserver.DEADLINE_S)
            finally:
                runner.sendto(b"", f"\0{name}")
                listener.join()
        print(f"== {words} has ended with {status}\n{log.read_text()[-3000:]}")
        return Start(status, log.read_text(), reports)


def _collect(runner: socket.socket, reports: list[dict]) -> None:
    while message := runner.recv(1 << 16):
        reports.append(json.loads(message)["level_report"])
