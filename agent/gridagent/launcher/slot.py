"""`gridagent exec --spares N`: a task of a job that is now a rank, now a spare, and ends with the training.

A scheduler ends a job when its tasks have ended, and a rank that moves away ends. So the task is this small
process: it starts the rank, parks a spare once that has left and the node is open, and so on.

Whether anybody still trains is told by a file in the working directory, which the job's nodes share: tasks
that have a rank keep changing it. No clock is compared, and a task never ends a process that may be a rank.
"""

import contextlib
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from gridagent.environment import EXIT_LEFT
from gridagent.errors import AgentError
from gridagent.home import Home
from gridagent.launcher.agent_client import ask
from gridagent.launcher.spec import LaunchError, check_job, place_in_job

LOOK_S, BEAT_S = 1.0, 10.0
#: After so long without a change nobody trains any more. A file server may well be away for a minute.
SILENT_S = 120.0
#: So many spares in a row may fail by themselves.
FAILURES_MAX = 3


class Pulse:
    """The job's file. What an earlier run has left in it says nothing."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._seen, self._changed_s = self._read(), time.monotonic()
        self.status: int | None = None  #: with which a task has told the job's end

    def over(self) -> bool:
        """Has the training ended, well or not?"""
        if (told := self._read()) not in ("", self._seen):
            self._seen, self._changed_s = told, time.monotonic()
            if self.status is None and (ended := re.match(r"ended ([0-9]{1,3}) ", told)):
                self.status = int(ended[1])
        return self.status is not None or time.monotonic() - self._changed_s > SILENT_S

    def beat(self) -> None:
        """Unless another task just has, or has told the end."""
        self.over()
        if self.status is None and time.monotonic() - self._changed_s > BEAT_S:
            self._tell("trains")

    def end(self, status: int) -> None:
        self.status = status
        self._tell(f"ended {status}")

    def _tell(self, word: str) -> None:
        with contextlib.suppress(OSError):
            self.path.write_text(f"{word} {secrets.token_hex(8)}\n")

    def _read(self) -> str:
        try:
            return self.path.read_text("ascii", "replace")[:64]
        except OSError:
            return ""


class Slot:
    """`rank_words`: the arguments of `gridagent` that start the rank. Raises `LaunchError`."""

    def __init__(self, home: Home, job: str, spares: int, rank_words: list[str]) -> None:
        rank, tasks, _ = place_in_job()
        if not 0 <= spares < tasks:
            raise LaunchError(f"--spares {spares} of {tasks} tasks: start one for each rank and each spare")
        self._home, self._pulse = home, Pulse(Path(f".gridagent-{check_job(job)}").absolute())
        self._pulse.path.touch()
        self._rank_words = rank_words if rank < tasks - spares else []
        self._child: subprocess.Popen[bytes] | None = None
        self._signal = 0
        self._failed = 1  #: the status with which this task's last rank has died
        os.environ.update(WORLD_SIZE=str(tasks - spares), GRIDAGENT_SLOT=job)
        if os.environ.get("SLURM_NTASKS") == str(tasks):  # Lightning takes the world size from Slurm
            os.environ["SLURM_NTASKS"] = str(tasks - spares)
            nodes = int(os.environ.get("SLURM_NNODES", "1"))
            os.environ["SLURM_NNODES"] = str(nodes - spares * nodes // tasks)

    def run(self) -> int:
        """Returns the exit status of the training."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._pass_on)
        for number in (signal.SIGUSR1, signal.SIGUSR2):  # Slurm sends them to the child itself
            signal.signal(number, lambda *_: None)
        park, failures = ["park", "--home", str(self._home.root)], 0
        status = self._attend(self._rank_words, trains=True) if self._rank_words else 0
        while not self._signal:
            if self._pulse.over():
                if self._pulse.status is not None:
                    return self._pulse.status
                print(f"gridagent: no rank changes {self._pulse.path} any more: it is over", file=sys.stderr)
                return self._failed
            node = self._status()
            if node and not node.get("cordoned") and failures < FAILURES_MAX:
                status = self._attend(park, trains=False)
                failures = failures + 1 if status > 0 else 0
            time.sleep(LOOK_S)
        return _exit_status(status)

    def _attend(self, words: list[str], *, trains: bool) -> int:
        """Runs one process to its end. `trains`: it begins as a rank."""
        self._child = child = subprocess.Popen([sys.executable, "-m", "gridagent", *words])
        known = unheard = False
        while child.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(LOOK_S)
            node = {} if known else self._status()
            known = known or bool(_state(node, "ranks", child.pid))
            unheard = unheard or not (known or node)
            trains = trains or known
            if trains:
                self._pulse.beat()
            elif self._pulse.over() and _state(node, "spares", child.pid):
                child.kill()
        if child.returncode == 0 and trains:
            self._pulse.end(0)
        elif trains and child.returncode != EXIT_LEFT:
            self._failed = _exit_status(child.returncode)
            if not (known or unheard):  # it has died before it had a session: no spare can go on
                self._pulse.end(self._failed)
        return 0 if child.returncode == EXIT_LEFT else child.returncode

    def _pass_on(self, number: int, _frame: object) -> None:
        self._signal = number
        if self._child is not None:
            self._child.send_signal(number)

    def _status(self) -> dict[str, Any]:
        try:
            return ask(self._home)
        except AgentError:
            return {}


def _state(node: dict[str, Any], kind: str, pid: int) -> str:
    return next((its.get("state", "training") for its in node.get(kind, []) if its["pid"] == pid), "")


def _exit_status(returncode: int) -> int:
    return 128 - returncode if returncode < 0 else returncode
