"""`gridagent exec --spares N -- torchrun --nnodes K`, started on K + N nodes: the last N hold only spares."""

import argparse
import signal
import subprocess
import sys
from collections.abc import Mapping

from gridagent.common.plural import plural
from gridagent.job.status import shell_status
from gridagent.runner.placement.command import (
    default_job,
    launcher_options,
    rewrite_launcher_command,
    worker_command,
)
from gridagent.runner.relay import NOTICES, Witness
from gridagent.runner.spec import LaunchError

#: A command, and the variables that it gets besides this process's.
Line = tuple[list[str], dict[str, str]]


def split_tasks(
    argv: list[str], exec_args: list[str], spares: int | None, environ: Mapping[str, str]
) -> list[Line]:
    """Return what this node runs: the launcher, or a spare for each of its workers. Raises `LaunchError`."""
    options = launcher_options(argv)
    nodes = _nodes(options) if spares else 0
    task, tasks = _task(options, environ, nodes)
    if not spares or (tasks <= nodes and task < nodes):  # the last of the launcher's own workers are spares
        more = [] if spares is None else [f"--spares={spares}"]
        return [(rewrite_launcher_command(argv, [*exec_args, *more]), {})]
    if not (nodes and tasks in (0, nodes + spares) and task < nodes + spares):
        raise LaunchError(
            f"{plural(tasks or task + 1, 'task')} cannot be the launcher's {nodes or 'varying number of'}"
            " nodes and"
            f" {plural(spares, 'spare')}: give it a fixed number of nodes, and start one task for each node"
            " and spare"
        )
    command = worker_command(argv)
    if not any(word.startswith("--job=") for word in exec_args):  # a spare has no run id of torchrun's
        run_id = {"TORCHELASTIC_RUN_ID": getattr(options, "rdzv_id", "none")}
        exec_args = [*exec_args, f"--job={default_job({**environ, **run_id}, command)}"]
    if task < nodes:
        return [(rewrite_launcher_command(argv, [*exec_args, "--spares=0"]), {})]
    spare = [sys.executable, "-m", "gridagent", *exec_args, "--spares=0", "--as-spare", "--", *command]
    workers = _workers(options, nodes)
    shared = {"WORLD_SIZE": nodes * workers, "LOCAL_WORLD_SIZE": workers, "GROUP_WORLD_SIZE": nodes}
    shared |= {"GROUP_RANK": task} | ({"OMP_NUM_THREADS": 1} if workers > 1 else {})  # as under torchrun
    places = ({**shared, "RANK": task * workers + at, "LOCAL_RANK": at} for at in range(workers))
    own = {name: environ[name] for name in environ.keys() & {"OMP_NUM_THREADS"}}
    return [(spare, {name: str(value) for name, value in place.items()} | own) for place in places]


def run_all(lines: list[Line], environ: Mapping[str, str]) -> int:
    """Run the commands side by side, pass signals on to them, and return the first status that is not 0."""
    children = [subprocess.Popen(command, env={**environ, **more}) for command, more in lines]

    witness = Witness(own_session=False)

    def forward(number: int, _frame: object) -> None:
        if not (number in NOTICES and witness.has_seen_notice()):
            for child in children:
                child.send_signal(number)

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, *NOTICES):
        signal.signal(number, forward)
    status = next(filter(None, [child.wait() for child in children]), 0)
    return shell_status(status)


def _nodes(options: argparse.Namespace) -> int:
    """Return the launcher's number of nodes; 0 for a range, or if only Accelerate's config file has it."""
    text = str(options.nnodes if hasattr(options, "nnodes") else options.num_machines)
    counts = set(text.split(":"))
    return int(count) if len(counts) == 1 and (count := counts.pop()).isdecimal() else 0


def _task(options: argparse.Namespace, environ: Mapping[str, str], nodes: int) -> tuple[int, int]:
    """Return this task's index and the number of tasks, which is 0 if only the node rank is known."""
    if environ.get("SLURM_STEP_NUM_TASKS", "").isdecimal() and environ.get("SLURM_PROCID", "").isdecimal():
        task = int(environ["SLURM_PROCID"])
        tasks = int(environ["SLURM_STEP_NUM_TASKS"])
        if tasks > 1:  # else each node has an srun of its own
            return task, tasks
    node_rank = options.node_rank if hasattr(options, "nnodes") else options.machine_rank
    return (node_rank or 0, 0) if nodes else (-1, 0)


def _workers(options: argparse.Namespace, nodes: int) -> int:
    if hasattr(options, "nnodes"):
        from torch.distributed.run import determine_local_world_size

        return int(determine_local_world_size(options.nproc_per_node))
    if not options.num_processes:
        raise LaunchError("with --spares, give `accelerate launch` its --num_processes on the command line")
    return int(options.num_processes) // nodes
