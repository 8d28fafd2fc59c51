"""`gridagent exec --spares N`: a task that alternates between rank and spare until training ends.

A scheduler ends a job when its tasks have ended, and a rank's process exits when the rank moves away. So the
task is this small process: it starts the rank, parks a spare once the rank has left and the node is not
cordoned, and so on.

A heartbeat file in the working directory, which the job's nodes share, shows whether training continues:
tasks that have a rank keep changing it. No clocks are compared, and a task never kills a process that may be
a rank.
"""

import contextlib
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gridagent.common.home import AgentConfig, Home
from gridagent.common.local.environment import EXIT_LEFT, EXIT_REQUEUE
from gridagent.common.notice import print_notice
from gridagent.common.plural import plural
from gridagent.errors import AgentError
from gridagent.node.exits.process import shell_status
from gridagent.node.users.untrusted import read_start
from gridagent.runner import hook
from gridagent.runner.containers import watch_for_container
from gridagent.runner.parking import FAILURES_MAX
from gridagent.runner.placement import exit_barrier
from gridagent.runner.placement.requeue import is_preempted, requeue_if_due, status_after
from gridagent.runner.registry import announce_parking
from gridagent.runner.spec import LaunchError, check_job, place_in_job
from gridagent.runner.task import Started, Task

POLL_S = 1.0
BEAT_S = 10.0
#: Training counts as ended after this long without a heartbeat. A file server may be down for a minute.
SILENT_S = 120.0
#: A rank that exits with status 75 has ended the job, unless a task that still has a rank writes a heartbeat
#: within this time.
LEFT_S = 4.0


def leave_out_spares(spares: int) -> bool:
    """Take the last `spares` tasks off the job's size, and return whether this task is a rank.

    Raises `LaunchError`.
    """
    rank, tasks, _ = place_in_job()
    if not 0 <= spares < tasks:
        raise LaunchError(
            f"invalid --spares {spares} for {plural(tasks, 'task')}: start one task per rank and spare"
        )
    os.environ["WORLD_SIZE"] = str(tasks - spares)
    if spares and not rank:
        text = f"the world size is {tasks - spares}: --spares {spares} is taken off {tasks} processes"
        print_notice(text)
    if spares and os.environ.get("SLURM_NTASKS") == str(tasks):  # Lightning takes the world size from Slurm
        os.environ["SLURM_NTASKS"] = str(tasks - spares)
        nodes = int(os.environ.get("SLURM_NNODES", "1"))
        os.environ["SLURM_NNODES"] = str(nodes - spares * nodes // tasks)
    return rank < tasks - spares


def _slurm_start() -> str:
    return f"{os.environ.get('SLURM_JOB_ID', '')}.{os.environ.get('SLURM_RESTART_COUNT', '0')}"


def has_completed(folder: Path) -> bool:
    """Return whether training with --spares has ended well in this start of this Slurm job."""
    texts = (read_start(path, None, 64) for path in folder.glob(".gridagent-*"))
    return any(text.startswith(f"ended 0 {_slurm_start()} ".encode()) for text in texts)


class Heartbeat:
    """The job's heartbeat file. Content left by an earlier run is ignored."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._seen = self._read()
        self._changed_s = time.monotonic()
        self.status: int | None = None  #: the job's exit status, once a task has reported it
        self.program = ""  #: `Seat.program` of the job's ranks, once one has a session
        self._has_left = False

    def has_ended(self) -> bool:
        """Return whether training has ended, successfully or not."""
        if (text := self._read()) not in ("", self._seen):
            self._seen = text
            self._changed_s = time.monotonic()
            if self.status is None and (ended := re.match(r"ended ([0-9]{1,3}) ", text)):
                self.status = int(ended[1])
            if trains := re.match(r"trains ([0-9a-f]{8}) ", text):
                self.program = trains[1]
            self._has_left = text.startswith("left ")
        if self.status is None and self._has_left and time.monotonic() - self._changed_s > LEFT_S:
            self.status = EXIT_REQUEUE
        return self.status is not None or time.monotonic() - self._changed_s > SILENT_S

    def beat(self, program: str = "") -> None:
        """Write a heartbeat, unless another task just did or has reported the end."""
        self.has_ended()
        is_news = self._has_left or bool(program and not self.program)
        self.program = self.program or program
        if self.status is None and (is_news or time.monotonic() - self._changed_s > BEAT_S):
            self._write(f"trains {self.program}".strip())

    def leave(self) -> None:
        self._write("left")

    def end(self, status: int) -> None:
        self.status = status
        self._write(f"ended {status} {_slurm_start()}")

    def _write(self, state: str) -> None:
        with contextlib.suppress(OSError):
            self.path.write_text(f"{state} {secrets.token_hex(8)}\n")

    def _read(self) -> str:
        try:
            return self.path.read_text("ascii", "replace")[:64]
        except OSError:
            return ""


class Slot:
    """One task of a job with spares: runs its rank, and then parks spares until training ends.

    The constructor raises `LaunchError`.

    Args:
        home: The agent's home.
        config: The agent's configuration.
        job: The job's name.
        spares: How many of the job's tasks, the last ones, begin as spares.
        rank_args: The `gridagent` arguments that start this task's rank; [] for a task that begins as a
            spare.
        argv: The ranks' command.
    """

    def __init__(
        self, home: Home, config: AgentConfig, job: str, spares: int, rank_args: list[str], argv: list[str]
    ) -> None:
        is_rank = bool(rank_args) and leave_out_spares(spares)
        self._home = home
        self._heartbeat = Heartbeat(Path(f".gridagent-{check_job(job)}").absolute())
        self._heartbeat.path.touch()
        self._rank_args = rank_args if is_rank else []
        self._job = job
        self._argv = argv
        self._wrapper = hook.wrapper_of(argv, config.env_allow)
        self._task = Task(home.socket)
        self._cancellation = self._task.cancellation
        self._has_seen_end = False
        self._failed = 1  #: the exit status of this task's last failed rank
        os.environ["GRIDAGENT_SLOT"] = job

    def run(self) -> int:
        """Run the task and return the training's exit status."""
        self._task.take_signals((signal.SIGTERM, signal.SIGINT, signal.SIGHUP))
        status = self._run()
        self._follow_end()
        requeue_if_due(status, lambda: self._cancellation.signal_count)
        return status

    def _run(self) -> int:
        status = signals = failures = 0
        if self._rank_args:
            rank = [sys.executable, "-m", "gridagent", *self._rank_args]
            status = self._run_child(rank, os.environ, is_rank=True)
        while True:
            # In the grace time, ranks on other nodes still write their checkpoint.
            if self._cancellation.signal_count != signals and (status or not is_preempted()):
                return shell_status(status)
            signals = self._cancellation.signal_count
            if self._heartbeat.has_ended():
                if self._heartbeat.status is not None:
                    return self._heartbeat.status
                print_notice(f"no more heartbeats in {self._heartbeat.path}: training has ended")
                return self._failed
            program = self._heartbeat.program
            node = self._status() if program or self._wrapper is None else {}
            if (
                node
                and not (node.get("cordoned") or self._cancellation.signal_count)
                and failures < FAILURES_MAX
            ):
                park = ["park", f"--home={self._home.root.absolute()}"]
                line = hook.spare_line(self._argv, os.environ, self._wrapper, program, park)
                status = self._run_child(*line, is_rank=False)
                failures = failures + 1 if status > 0 and status != 128 + signal.SIGKILL else 0
            time.sleep(POLL_S)

    def _run_child(self, command: list[str], environ: Mapping[str, str], *, is_rank: bool) -> int:
        """Run one process until it exits. `is_rank`: whether it starts as a rank."""
        self._task.has_rank = is_rank
        try:
            child = self._task.start(command, environ, is_wrapper=bool(self._wrapper))
        except OSError as error:
            print_notice(f"cannot run {command[0]}: {error.strerror}")
            return 1
        if self._wrapper and is_rank:
            watch_for_container(child.tree, self._home.root)
        has_died_early = not self._watch(child)
        while (exited := self._task.poll(child)) is None:
            time.sleep(POLL_S / 10)
        # srun may kill the ranks for a task that fails, though it only had a spare.
        if exited == EXIT_LEFT or not self._task.has_rank:
            return 0 if exited == EXIT_LEFT or self._cancellation.is_requested else exited
        if (status := status_after(self._cancellation.note, exited)) == 0:
            self._heartbeat.end(0)
            return 0
        self._failed = shell_status(status)
        if has_died_early:  # before it had a session, so no spare can take over
            self._heartbeat.end(self._failed)
        elif status == EXIT_REQUEUE:
            self._heartbeat.leave()
        return status

    def _watch(self, started: Started) -> bool:
        """Wait for the child's exit, and return whether it may have had a rank's session."""
        child = started.process
        rank: dict[str, Any] = {}
        agent_silent = False
        with contextlib.ExitStack() as parking:
            if not self._task.has_rank:
                parking.enter_context(announce_parking(self._home.launch, self._job))
            while child.poll() is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(POLL_S)
                node = {} if rank else self._status()
                rank = rank or _session(node, "ranks", child.pid, started.name)
                spare = _session(node, "spares", child.pid, started.name)
                agent_silent = agent_silent or not (rank or node)
                self._task.has_rank = self._task.has_rank or bool(rank)
                if rank or spare:
                    parking.close()
                if self._task.has_rank and child.returncode is None:
                    self._heartbeat.beat(rank.get("seat", {}).get("program", ""))
                elif not self._task.has_rank and self._heartbeat.has_ended() and spare:
                    started.tree.kill(POLL_S)
                self._follow_end()
        return bool(rank) or agent_silent

    def _follow_end(self) -> None:
        if self._heartbeat.status == 0 and not self._has_seen_end:
            self._has_seen_end = True
            self._task.own_pids.update(exit_barrier.release_if_stuck())

    def _status(self) -> dict[str, Any]:
        from gridagent.runner.agent_client import query_agent  # a runner's start needs no TLS

        try:
            return query_agent(self._home)
        except AgentError:
            return {}


def _session(node: dict[str, Any], kind: str, pid: int, task: str) -> dict[str, Any]:
    """Return the child's entry in the node's status."""
    entries = node.get(kind, [])
    return next((one for one in entries if one["pid"] == pid or one.get("seat", {}).get("task") == task), {})
