"""Jobs that real launchers start, for `drill`. The process of a rank's `Holder` is its node's launcher."""

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from support.fleets.agents import DEADLINE_S, free_port
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill
from support.fleets.fleet import Holder, Job, Run
from support.fleets.forkserver import TRAINING, shared
from support.fleets.swap_fleet import wait_for

TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
ACCELERATE = [sys.executable, "-m", "accelerate.commands.accelerate_cli", "launch"]
#: (node rank, ranks of each node, a free port) -> the launcher's command line without the program.
Line = Callable[[int, tuple[int, ...], int], list[str]]


def static(*options: str) -> Line:
    return lambda node, ranks, port: [
        *TORCHRUN,
        *(f"--nnodes={len(ranks)}", f"--nproc-per-node={ranks[node]}", f"--node-rank={node}"),
        *("--master-addr=127.0.0.1", f"--master-port={port}", *options),
    ]


def c10d(*options: str) -> Line:
    """Node 0 serves the store. Ranks are dealt out by address, so in the order of the nodes."""
    return lambda node, ranks, port: [
        *TORCHRUN,
        *(f"--nnodes={len(ranks)}", f"--nproc-per-node={ranks[node]}", f"--local-addr=127.0.0.{node + 1}"),
        *("--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=r1"),
        *(f"--rdzv-conf=is_host={int(node == 0)}", *options),
    ]


def standalone(_node: int, ranks: tuple[int, ...], _port: int) -> list[str]:
    return [*TORCHRUN, "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks[0]}"]


def accelerate(node: int, ranks: tuple[int, ...], port: int) -> list[str]:
    """--multi_gpu is what starts several processes, also on a machine without a GPU."""
    return [
        *(*ACCELERATE, "--multi_gpu", f"--num_machines={len(ranks)}", f"--num_processes={sum(ranks)}"),
        *(f"--machine_rank={node}", "--main_process_ip=127.0.0.1", f"--main_process_port={port}"),
    ]


class LaunchedFleet(CrashFleet):
    """Set `line`, `ranks` and `form` before a job starts."""

    modules = TRAINING
    line: Line
    ranks_by_node: tuple[int, ...]
    form = "module"  #: how `gridagent exec` is written: "module", "no-python", "inverted" or "absent"

    def start(self, job: Job, *, hold: int | None = None, **_: Any) -> Run:
        run, port = self._new(job), free_port()
        run.limit(hold or job.steps)
        (run.folder / "out").mkdir()
        for node, count in enumerate(self.ranks_by_node):
            agent, script = self.node(node + 1), self._argv(run)
            launcher = self.line(node, self.ranks_by_node, port)
            execute = ["gridagent", "exec", f"--home={agent.home}", f"--job={run.name}", *job.options, "--"]
            command = {
                "module": [*launcher, "-m", *execute, *script],
                "no-python": [*launcher, "--no-python", sys.executable, "-m", *execute, *script],
                "inverted": [sys.executable, "-m", *execute, *launcher, *script[1:]],
                "absent": [*launcher, *script[1:]],
            }[self.form]
            environment = {**_spares_environment(self.modules), **dict(job.env)}
            if self.form == "absent":
                environment |= {"GRIDAGENT_SOCKET": str(agent.home / "agent.sock"), "GRIDAGENT_JOB": run.name}
            with (run.folder / f"launcher-{node}.log").open("wb") as log:
                process = subprocess.Popen(
                    command, stdout=log, stderr=log, env=environment, start_new_session=True
                )
            first = len(run.ranks)
            run.ranks |= {rank: Holder(agent, process) for rank in range(first, first + count)}
        return run

    def check_and_clear(self) -> None:
        """A killed torchrun leaves its workers, which have sessions of their own."""
        for agent in self.agents.values():
            with suppress(OSError):
                for supervisor in agent.client().status().supervisors:
                    os.kill(supervisor.pid, signal.SIGKILL)
                for rank in agent.client().status().ranks:
                    if rank.connected:
                        os.kill(rank.pid, signal.SIGKILL)
        super().check_and_clear()


def _spares_environment(modules: tuple[str, ...]) -> dict[str, str]:
    """A forked spare was started with the fork server's: so any difference is a launcher's doing."""
    items = Path(f"/proc/{shared(modules)._process.pid}/environ").read_text().split("\0")
    return dict(item.split("=", 1) for item in items if item)


def kill_rank(it: Drill, rank: int) -> None:
    """kill -9 of the training process alone, before a step. Its launcher is still expected to end well."""
    it.hold()
    (pid,) = [item.pid for item in it.fleet.ranks(it.run.name) if item.rank == rank and item.connected]
    os.kill(pid, signal.SIGKILL)
    holder = it.run.ranks.pop(rank)
    (it.run.left if isinstance(holder.process, subprocess.Popen) else it.dead).append(holder)
    it.release()


def power_off(it: Drill, node: int) -> None:
    """Kill the node's launcher and supervisors, which takes their ranks along; the agent stays."""
    agent = it.fleet.node(node)
    holders = [item for item in (*it.run.left, *it.run.ranks.values()) if item.agent is agent]
    holders[0].process.kill()
    holders[0].process.wait(DEADLINE_S)
    for supervisor in agent.client().status().supervisors:
        os.kill(supervisor.pid, signal.SIGKILL)
    wait_for(
        "no rank outlives its supervisor", lambda: not any(r.connected for r in agent.client().status().ranks)
    )
    it.run.left = [item for item in it.run.left if item.agent is not agent]
    it.run.ranks = {rank: item for rank, item in it.run.ranks.items() if item.agent is not agent}
    it.dead += holders


def ends_well(it: Drill) -> None:
    """Check that all launchers still wait for workers, the job ends bit-identical, and they exit with 0."""
    launchers = [item for item in it.run.processes() if isinstance(item, subprocess.Popen)]
    assert [item.poll() for item in launchers] == [None] * len(launchers)
    nodes = {item.agent for item in (*it.run.left, *it.run.ranks.values()) if item.process in launchers}
    assert all(agent.client().status().supervisors for agent in nodes), "one is in its exit barrier"
    assert it.finish() == 0
    assert [item.wait(DEADLINE_S) for item in launchers] == [0] * len(launchers)
