"""Make this process a runner, in each of the ways in which `gridagent exec` places one.

Each function returns the status for the launcher, and raises `LaunchError`. Each imports only what its
placement needs, since every rank waits for that.
"""

import os
from typing import NoReturn

from gridagent.common.home import AgentConfig, Home
from gridagent.common.local.environment import resumes_by_itself
from gridagent.common.log_level import trace_log
from gridagent.common.notice import print_notice
from gridagent.common.plural import plural
from gridagent.job.status import shell_status
from gridagent.node.exits.starts import announce_start
from gridagent.node.output.capture import capture, label
from gridagent.runner import hook
from gridagent.runner.options import Options
from gridagent.runner.placement.detect import SUPERVISED, launcher_name
from gridagent.runner.spec import LaunchError, place_in_job, register
from gridagent.wire.runner import RunnerStatus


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


def _launcher_to_stay_for() -> str:
    """Return the launcher that would take this rank's exit for the job's end; "" if there is none."""
    has_peers = place_in_job()[1] > 1 or resumes_by_itself()  # alone too, somebody must requeue it
    return launcher_name(os.environ) if has_peers and "GRIDAGENT_SLOT" not in os.environ else ""


def prepare_rank(
    home: Home, config: AgentConfig, job: str, argv: list[str], *, resumes: bool
) -> dict[str, str]:
    """Register the rank of a job without restarts, and return its environment."""
    if launcher := _launcher_to_stay_for():
        os.environ[SUPERVISED] = launcher
    capture(home.socket)
    environment = register(home, config, job, argv)
    label(job, place_in_job()[0])
    if resumes:
        environment["GRIDAGENT_RESUME"] = "1"
    wrapper = hook.wrapper_of(argv, config.env_allow)
    if wrapper or not hook.is_own_python(argv[0]) or environment.get("GRIDAGENT_AUTO") == "1":
        return hook.for_rank(environment, wrapper)
    return environment


def under_launcher(home: Home, argv: list[str], environment: dict[str, str]) -> int:
    """Run a rank for torchrun or srun. If no launcher would mind its exit, become that rank."""
    try:
        if _launcher_to_stay_for():
            return _stay_for_launcher(home, argv, environment)
        announce_start(environment, os.getpid())
        become(argv, environment)
    except LaunchError as error:
        announce_start(environment, os.getpid(), str(error))
        raise


def _stay_for_launcher(home: Home, argv: list[str], environment: dict[str, str]) -> int:
    from gridagent.runner.child import Attachment
    from gridagent.runner.main import Runner
    from gridagent.runner.own_process import die_of
    from gridagent.runner.placement.launcher import UnderLauncher
    from gridagent.runner.ports import system_ports

    trace_log.info("starting %s, supervised", argv[0])
    is_torchrun = environment[SUPERVISED] == "torchrun"
    ports = system_ports(home, Attachment.OWN_GROUP if is_torchrun else Attachment.SAME_GROUP)
    if (status := Runner(ports, UnderLauncher(ports, argv, environment)).run()) < 0:
        die_of(-status)
    return shell_status(status)


def become(command: list[str], environment: dict[str, str]) -> NoReturn:
    """Replace this process with the command."""
    trace_log.info("starting %s, in this process", command[0])
    try:
        os.execvpe(command[0], command, environment)
    except OSError as error:
        raise LaunchError(f"cannot run {command[0]}: {error.strerror}") from error


def in_slot(home: Home, config: AgentConfig, job: str, rank_args: list[str], argv: list[str]) -> int:
    """Run one task of a job with --spares. The arguments are those of `InSlot`."""
    from gridagent.runner.child import Attachment
    from gridagent.runner.main import Runner
    from gridagent.runner.placement.slot import InSlot
    from gridagent.runner.ports import system_ports

    ports = system_ports(home, Attachment.SAME_GROUP)
    return shell_status(Runner(ports, InSlot(ports, config, job, rank_args, argv)).run())


def in_pod(home: Home, channel: int, rank_line: tuple[list[str], dict[str, str]] | None) -> int:
    """Run one GPU of `gridagent pod`. The arguments are those of `InPod`."""
    from gridagent.runner.child import Attachment
    from gridagent.runner.main import Runner
    from gridagent.runner.placement.pod.in_pod import InPod
    from gridagent.runner.ports import system_ports

    if rank_line is None:
        capture(home.socket)
    ports = system_ports(home, Attachment.WATCHED)
    return shell_status(Runner(ports, InPod(ports, channel, rank_line)).run())


def with_restarts(
    home: Home, config: AgentConfig, argv: list[str], options: Options, first: RunnerStatus, rank: int
) -> int:
    """Run a rank or a spare of a job with --max-restarts. The arguments are those of `WithRestarts`."""
    from gridagent.runner.main import Runner
    from gridagent.runner.restarts.placement import WithRestarts
    from gridagent.runner.restarts.system import system_parts

    ports, parts = system_parts(home, config, first.job, argv, options)
    return shell_status(Runner(ports, WithRestarts(ports, parts, options, first, rank)).run())
