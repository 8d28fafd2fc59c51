"""Run a command for a launcher, without restarts: pass the launcher's signals on, and learn how it exits."""

import ctypes
import os
import secrets
import signal
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

from gridagent.common.local.environment import TASK
from gridagent.common.local.program import status_of_task
from gridagent.node.exits import notes
from gridagent.runner.cancellation import Cancellation
from gridagent.runner.relay import NOTICES, Relay, Witness
from gridagent.runner.tree import Tree

_PR_SET_PDEATHSIG = 1


class Task:
    """The part of a slot or a supervisor that runs one command at a time. Only for the main thread.

    Args:
        agent_socket: Of the agent, which is told how each command has exited.
        has_own_group: Commands get a process group of their own, since the launcher signals the task's group.
        is_bound: Commands are killed when this process ends.
    """

    def __init__(self, agent_socket: Path, *, has_own_group: bool = False, is_bound: bool = False) -> None:
        self.cancellation = Cancellation()
        self.has_rank = True  #: a spare gets no notices, which would kill it
        self._agent_socket = agent_socket
        self._has_own_group = has_own_group
        self._is_bound = is_bound
        self._witness = Witness(own_session=has_own_group)
        self.own_pids = set(self._witness.pids)  #: children that do not belong to the command
        self._relay: Relay | None = None  #: set while a command runs

    def take_signals(self, terminating: Iterable[int]) -> None:
        """From now on, pass these signals and the notices on to the command."""
        for number in (*terminating, *NOTICES):
            signal.signal(number, self._forward)

    def start(self, command: list[str], environ: Mapping[str, str], *, is_wrapper: bool) -> "Started":
        """Start a command. Raises `OSError`."""
        name = secrets.token_hex(8)
        parent = os.getpid()
        process = subprocess.Popen(
            command,
            env={**environ, TASK: name},
            close_fds=False,  # as after an exec: a launcher may pass descriptors, as srun does for PMI
            process_group=0 if self._has_own_group else None,
            preexec_fn=(lambda: die_with(parent)) if self._is_bound else None,
        )
        started = Started(process, name, Tree(process.pid, self.own_pids))
        self._relay = Relay(process.pid, started.tree if is_wrapper else None, to_group=self._has_own_group)
        if self.cancellation.is_requested:
            process.send_signal(self.cancellation.last_signal)
        return started

    def poll(self, started: "Started") -> int | None:
        """Return the command's exit status; None while it runs, or a Python that has outlived it."""
        if started.status is not None or started.process.poll() is None:
            return started.status
        if self._relay and self._relay.has_survivors():
            return None
        self._relay = None
        started.status = status_of_task(self._agent_socket, started.name, started.process.returncode)
        folder = notes.folder_of(self._agent_socket)
        notes.write_child(folder, started.process.pid, started.status, self.cancellation.note)
        return started.status

    def _forward(self, number: int, _frame: object) -> None:
        if number not in NOTICES:
            self.cancellation.record(number)
        elif self._witness.has_seen_notice() or not self.has_rank:
            return
        if self._relay:
            self._relay.send(number)


class Started:
    """A command that a `Task` has started. `name` is its `Seat.task`."""

    def __init__(self, process: "subprocess.Popen[bytes]", name: str, tree: Tree) -> None:
        self.process = process
        self.name = name
        self.tree = tree
        self.status: int | None = None


def die_with(parent: int) -> None:
    """Have the kernel kill this new child when its parent ends."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
