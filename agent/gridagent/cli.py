"""The `gridagent` command line. Each command imports its own heavy dependencies."""

import argparse
import gc
import importlib
import json
import os
import re
import signal
import sys
from collections.abc import Callable, Sequence
from importlib.util import find_spec

from gridagent import __version__
from gridagent.common.home import DEFAULT_HOME, AgentConfig, Home
from gridagent.common.lifeline import restore_signals
from gridagent.common.log_level import set_up_agent_log, trace_log
from gridagent.common.notice import print_notice
from gridagent.errors import AgentError
from gridagent.job.view import Cause
from gridagent.runner import options as restart_options
from gridagent.runner import quorum_options
from gridagent.runner.reports import IN_POD, note_exit_status
from gridagent.wire.levels import LIVE, level_of
from gridagent.wire.preemption import AUTO_RESUME, POOL_JOB
from gridagent.wire.runner import LAUNCHED, TELLS_FAULTS

EXIT_FAILED = 1
EXIT_INTERRUPTED = 130


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit status.

    0: done; 1: refused or failed (the reason is on stderr); 2: wrong usage; 130: interrupted.
    """
    words = list(sys.argv[1:] if argv is None else argv)
    if words and re.fullmatch(r"--local[-_]rank=[0-9]+", words[0]):  # DeepSpeed's, meant for the script
        words.append(words.pop(0))
    arguments = _parser().parse_args(words)
    command: Callable[[argparse.Namespace], int] = arguments.command
    restore_signals()
    set_up_agent_log()
    try:
        return command(arguments)
    except AgentError as error:
        trace_log.debug("the command failed", exc_info=True)
        print_notice(str(error))
        return EXIT_FAILED
    except OSError as error:
        trace_log.debug("the command failed", exc_info=True)
        print_notice(f"{error.strerror or error}: {error.filename or arguments.home}")
        return EXIT_FAILED
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="gridagent", description="The gridctl node agent.")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def add(name: str, command: Callable[[argparse.Namespace], int], text: str) -> argparse.ArgumentParser:
        sub = commands.add_parser(name, help=text, description=text, allow_abbrev=False)
        sub.set_defaults(command=command)
        if name not in ("version", "outcome"):
            home = os.environ.get("GRIDAGENT_HOME", DEFAULT_HOME)
            sub.add_argument("--home", default=home, help=f"the agent's folder (default: {home})")
        return sub

    serve = add("serve", _serve, "Serve this node until SIGTERM.")
    serve.add_argument(
        "--allow-damage",
        action="store_true",
        help="let a drill inject faults into a handover (never on a production node)",
    )
    execute = add("exec", _exec, "Register a rank with the agent, then run it.")
    execute.add_argument(
        "--job", help="job name (default: from torchrun's --rdzv-id, Slurm's job, or the script's name)"
    )
    pod = add("pod", _pod, "Run the ranks or spares of one pod of an Indexed Job, in place of torchrun.")
    pod.add_argument("--job", help="job name (default: NAMESPACE.JOB, or JOB in the namespace default)")
    pod.add_argument("--pods", metavar="N", help="the Job's completions, with spares (default: $PET_NNODES)")
    pod.add_argument("--spares", type=int, default=0, metavar="N", help="the last N pods begin as spares")
    pod.add_argument("--ranks-per-pod", metavar="N", help="default: $PET_NPROC_PER_NODE, or one for each GPU")
    for sub in (execute, pod):
        sub.add_argument(
            "--tenant", help="whose key encrypts its state; ignored once the site defines tenants"
        )
        sub.add_argument("--resume", action="store_true", help="wait for `gridctl checkpoint restore`")
        sub.add_argument(
            "--auto-resume",
            action="store_true",
            help="take checkpoints, and at each start restore the job's newest one if it has any",
        )
        sub.add_argument(
            "--framework",
            dest="auto",
            action="store_true",
            help="support an unchanged transformers.Trainer, Lightning or torchtitan script",
        )
        restart_options.add_options(sub)
        quorum_options.add_options(sub)
        sub.add_argument("argv", nargs="+", metavar="-- PROGRAM ARGS")
    execute.add_argument(
        "--spares",
        type=int,
        metavar="N",
        help="park the last N tasks as spares, and any task whose rank has moved away; around torchrun, the"
        " N nodes beyond its --nnodes",
    )
    execute.add_argument("--as-spare", action="store_true", help=argparse.SUPPRESS)  # from `gridagent pod`
    execute.add_argument("--pod-channel", type=int, help=argparse.SUPPRESS)  # likewise
    # From `gridctl launch`, which knows that the job has no checkpoint: no controller need be asked.
    execute.add_argument("--fresh", action="store_true", help=argparse.SUPPRESS)
    park = add("park", _park, "Wait as a warm spare until this process is assigned a rank.")
    park.add_argument(
        "--gpu", default="", help="index or UUID of its GPU (default: a free one of those it sees)"
    )
    park.add_argument(
        "--pool", action="store_true", help="hold the GPU for any user's job; the agent must run as root"
    )
    _join_arguments(add("join", _join, "Enroll this node. Repeating it is harmless."))
    hook = add(
        "hook",
        _hook,
        "Run as Slurm's Prolog, Epilog or HealthCheckProgram, or on a cloud's notice of preemption.",
    )
    hook.add_argument("moment", choices=("prolog", "epilog", "health", "preempt"))
    hook.add_argument("--in", dest="left", metavar="DURATION", help="preempt: the time left (default: 30s)")
    outcome = add(
        "outcome", _outcome, "After srun: exit with 0 if only lost nodes made it fail, else as it did."
    )
    outcome.add_argument("status", type=int, help="srun's, which is $?")
    add("status", _status, "Print the status of the local agent.")
    add("version", _version, "Print the version.")
    return parser


def _outcome(arguments: argparse.Namespace) -> int:
    from pathlib import Path

    from gridagent.runner.placement.heartbeat_file import has_completed

    return 0 if has_completed(Path()) else int(arguments.status)


def _serve(arguments: argparse.Namespace) -> int:
    from gridagent.node.daemon import serve

    return serve(Home(arguments.home), allow_damage=arguments.allow_damage)


def _apply_options(arguments: argparse.Namespace) -> restart_options.Options | None:
    """Turn the options that `exec` and `pod` share into variables, and return those for restarts."""
    from gridagent.wire.quorum import is_wanted

    quorum_options.apply_options(arguments, os.environ)
    if arguments.auto_resume:
        os.environ[AUTO_RESUME] = "1"
    if arguments.auto_resume and arguments.resume:
        raise AgentError("--resume waits for an operator's choice, --auto-resume makes its own: omit one")
    if arguments.auto_resume and is_wanted(os.environ):
        raise AgentError("a job with quorum steps takes no checkpoints of gridctl's: omit --auto-resume")
    return restart_options.apply_options(arguments, os.environ)


def _resumes(arguments: argparse.Namespace, home: Home, job: str) -> bool:
    """Return whether this rank begins from a checkpoint. With --auto-resume, wait until that is known."""
    from gridagent.common.local.environment import resumes_by_itself
    from gridagent.node.exits.starts import announce_start
    from gridagent.runner.resuming import NoAnswer, exit_unstarted, has_checkpoint
    from gridagent.runner.spec import LaunchError, place_in_job, session_environment

    if arguments.resume or arguments.fresh or not resumes_by_itself():
        return bool(arguments.resume)
    rank = place_in_job()[0]
    try:
        return has_checkpoint(home, job, rank)
    except NoAnswer as error:
        print_notice(str(error))
        exit_unstarted(Cause.NO_RECOVERY)
    except LaunchError as error:
        if IN_POD not in os.environ:  # so that somebody is told
            announce_start(
                {**os.environ, **session_environment(home, _config(home), job)}, os.getpid(), str(error)
            )
        raise


def _exec(arguments: argparse.Namespace) -> int:
    from gridagent.common.local.environment import resumes_by_itself
    from gridagent.inject.constants import JOB_ID
    from gridagent.node.users.guest_home import guest_of, home_of_caller
    from gridagent.node.users.names import job_of
    from gridagent.runner import start
    from gridagent.runner.containers import why_place_is_lost
    from gridagent.runner.placement.command import default_job, starts_launcher
    from gridagent.runner.relay import why_sigterm_is_lost
    from gridagent.runner.spec import LaunchError, check_job

    restarts = _apply_options(arguments)
    if "RANK" not in os.environ and (why := why_place_is_lost(os.environ)):
        raise LaunchError(why)
    if LAUNCHED not in os.environ:  # a requeue may need the agent
        os.environ["GRIDAGENT_HOME"] = os.path.abspath(arguments.home)
    is_nested = any(name in os.environ for name in (LAUNCHED, "GRIDAGENT_SLOT", "GROUP_RANK"))
    if os.environ.get("SLURM_PROCID") == "0" and not is_nested and (why := why_sigterm_is_lost()):
        print_notice(why)
    name = default_job(os.environ, arguments.argv) if arguments.job is None else arguments.job
    if resumes_by_itself():
        from gridagent.runner.resuming import stop_before_start

        signal.signal(signal.SIGTERM, lambda *_: stop_before_start(name))
        if arguments.job is None and "SLURM_JOB_ID" not in os.environ:
            raise LaunchError("--auto-resume finds checkpoints by the job's name: give it one with --job")
    home = home_of_caller(arguments.home)
    config = _config(home)
    argv: list[str] = arguments.argv
    given = {"GRIDAGENT_TENANT": arguments.tenant, "GRIDAGENT_AUTO": "1" if arguments.auto else ""}
    os.environ.update({name: value for name, value in given.items() if value})
    os.environ.setdefault(JOB_ID, os.urandom(8).hex())  # the rank's spares and restarts inherit it
    exec_args = ["exec", f"--home={home.root}", *(["--resume"] if arguments.resume else [])]
    exec_args += [] if arguments.job is None else [f"--job={arguments.job}"]
    if starts_launcher(argv):
        return _run_launcher(argv, exec_args, arguments.spares)
    job = job_of(guest_of(home), check_job(name))
    if restarts:
        return _run_with_restarts(home, config, job, restarts, arguments)
    if arguments.spares is not None:
        is_rank = not arguments.as_spare and start.leave_out_spares(arguments.spares)
        return start.in_slot(home, config, job, [*exec_args, "--", *argv] if is_rank else [], argv)
    if arguments.as_spare:
        return start.in_pod(home, arguments.pod_channel, None)
    environment = start.prepare_rank(home, config, job, argv, resumes=_resumes(arguments, home, job))
    if not _agent_is_listening(home):
        print_notice(f"no agent is running in {home.root}: ranks here cannot move until one starts")
    if arguments.pod_channel is not None:
        return start.in_pod(home, arguments.pod_channel, (argv, environment))
    return start.under_launcher(home, argv, environment)


def _run_launcher(argv: list[str], exec_args: list[str], spares: int | None) -> int:
    """Become torchrun or `accelerate launch`; as one of srun's tasks for spares, run those instead."""
    from gridagent.runner.placement.spare_nodes import run_all, split_tasks
    from gridagent.runner.start import become

    os.environ.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", "600")  # or it kills ranks that are saving
    (command, variables), *_ = lines = split_tasks(argv, exec_args, spares, os.environ)
    return run_all(lines, os.environ) if variables else become(command, dict(os.environ))


def _run_with_restarts(
    home: Home, config: AgentConfig, job: str, options: restart_options.Options, arguments: argparse.Namespace
) -> int:
    from gridagent.node.output.capture import capture
    from gridagent.runner import start
    from gridagent.runner.placement.place import local_world_size
    from gridagent.runner.spec import place_in_job
    from gridagent.wire.runner import RunnerStatus

    place_in_job(or_alone=True)
    is_rank = start.leave_out_spares(arguments.spares) if arguments.spares else not arguments.as_spare
    rank, world_size, local_rank = place_in_job()
    restart_options.fix_sizes(os.environ, local_world_size(os.environ))
    if LAUNCHED not in os.environ and not _agent_is_listening(home):  # that launcher watches its agent
        print_notice(f"no agent is running in {home.root}: no restart until one starts")
    resumes = _resumes(arguments, home, job) if is_rank else arguments.resume
    status = RunnerStatus(job, world_size, "idle", local_rank=local_rank, resumes=resumes)
    capture(home.socket)
    return start.with_restarts(home, config, arguments.argv, options, status, rank if is_rank else -1)


def _pod(arguments: argparse.Namespace) -> int:
    from dataclasses import replace

    from gridagent.common.clock import SystemClock
    from gridagent.node.users.guest_home import guest_of, home_of_caller
    from gridagent.node.users.names import job_of
    from gridagent.runner.placement.command import starts_launcher
    from gridagent.runner.placement.pod.layout import read_layout
    from gridagent.runner.placement.pod.main import PodLauncher, count_ranks

    restarts = _apply_options(arguments)
    if other := " ".join(starts_launcher(arguments.argv)):
        raise AgentError(
            f"`gridagent pod` takes the place of {other}: use `gridagent pod --pods N --ranks-per-pod N --"
            " python SCRIPT ARGS`"
        )
    ranks = count_ranks(arguments.ranks_per_pod or os.environ.get("PET_NPROC_PER_NODE", "auto"))
    layout = read_layout(
        os.environ, job=arguments.job, pods=arguments.pods, spares=arguments.spares, ranks_per_pod=ranks
    )
    home = home_of_caller(arguments.home)
    layout = replace(
        layout, job=job_of(guest_of(home), layout.job), sizes=restart_options.read_sizes(os.environ)
    )
    options = [f"--home={arguments.home}", f"--job={layout.job}", f"--tenant={arguments.tenant or ''}"]
    if arguments.resume:
        options.append("--resume")
    if arguments.auto:
        options.append("--framework")
    launcher = PodLauncher(home, layout, ["exec", *options, "--", *arguments.argv], SystemClock())
    return launcher.run(restarts=bool(restarts))


def _config(home: Home) -> AgentConfig:
    """Return the settings for a training process. A pod has its own address, and cannot see agent.toml."""
    if IN_POD in os.environ:
        return AgentConfig(node=os.environ["POD_NAME"], listen=f"{os.environ['POD_IP']}:0")
    return home.config()


def _park(arguments: argparse.Namespace) -> int:
    from gridagent.common.local.environment import POOL
    from gridagent.node.output.capture import capture
    from gridagent.node.users.guest_home import home_of_caller
    from gridagent.runner.spec import session_environment

    if find_spec("torch") is None:
        raise AgentError(
            f"a spare needs torch, which {sys.executable} lacks: run park in the training environment"
        )
    home = home_of_caller(arguments.home)
    config = _config(home)
    os.environ.update(session_environment(home, config, job=""), GRIDAGENT_HOME=str(home.root.absolute()))
    if arguments.pool or (
        os.environ.get("SLURM_JOB_NAME", "").startswith(POOL_JOB) and "GRIDAGENT_SLOT" not in os.environ
    ):
        os.environ[POOL] = "1"
    capture(home.socket, anew=False)
    activity = (
        "waiting for a rank"
        if _agent_is_listening(home)
        else f"waiting for `gridagent serve --home {home.root}`"
    )
    place = "in pod" if IN_POD in os.environ else "on node"
    if TELLS_FAULTS not in os.environ:  # the launcher names its spares, and has one line for a fault
        print_notice(f"spare {place} {config.node}, {activity}")
    os.environ["GRIDAGENT_ROLE"] = "spare"
    gc.disable()  # until `park.main` has imported all: collections would take a fifth of that time
    importlib.import_module("gridagent.train")  # the start-up hook chooses the level now
    if level_of(os.environ) != LIVE:
        print_notice("this spare waits for a restart, since the job's ranks cannot move live")
        return EXIT_FAILED
    from gridagent.train.programs import park
    from gridagent.train.supervisors import REPORTER

    status = EXIT_FAILED
    try:
        status = int(park.main(arguments.gpu) or 0)
    except SystemExit as end:
        status = end.code % 256 if isinstance(end.code, int) else int(end.code is not None)
        raise
    finally:
        REPORTER.finish(status)
        note_exit_status(status)
    return status


def _agent_is_listening(home: Home) -> bool:
    """Return whether an agent listens on the node's socket."""
    import socket

    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(home.socket))
        except OSError:
            return False
    return True


def _join_arguments(join: argparse.ArgumentParser) -> None:
    proof = join.add_mutually_exclusive_group(required=True)
    proof.add_argument(
        "token", nargs="?", metavar="TOKEN", help="the output of `gridctl enroll`; - reads it from stdin"
    )
    proof.add_argument(
        "--kubernetes", metavar="DIR", help="join as a pod, with the files token, ca.crt and url in DIR"
    )
    join.add_argument("--node", default="", help="this node's name (default: its host name, short or full)")
    join.add_argument(
        "--address",
        default="",
        help="serve at HOST[:PORT] (default: the address that reaches the controller)",
    )
    join.add_argument("--port", type=int, default=0, help="serve at this port (default: 7443)")
    join.add_argument(
        "--wait", type=int, metavar="SECONDS", help="wait for a controller (default: 60; as a pod: 300)"
    )


def _join(arguments: argparse.Namespace) -> int:
    from gridagent.node.joining.command import join_command

    return join_command(arguments)


def _hook(arguments: argparse.Namespace) -> int:
    """Fail only on a cordon: Slurm drains the node on failure, which an agent restart must not cause."""
    from gridagent.runner.agent_client import query_agent

    job, moment = os.environ.get("SLURM_JOB_ID", ""), arguments.moment
    if moment == "preempt":
        return _give_notice(Home(arguments.home), arguments.left or "30s")
    request = ("POST", f"/v1/slurm/{moment}/{job}") if moment != "health" and job.isdecimal() else ()
    try:
        status = query_agent(Home(arguments.home), *request)
    except AgentError as error:
        print_notice(str(error))
        return 0
    if status.get("cordoned") and moment != "epilog":
        raise AgentError(f"{status['node']} is cordoned: {status.get('cordon_reason', '')!a}")
    return 0


def _give_notice(home: Home, left: str) -> int:
    from gridagent.common import duration
    from gridagent.common.identity import write_file

    try:
        left_s = float(duration.parse_s(left, "s"))
    except ValueError as error:
        raise AgentError(f"--in: {error}") from None
    home.config()
    write_file(home.preemption_file, f"{left_s:.0f}s\n".encode(), 0o600)
    print(
        f"gridagent: ranks must leave within {left_s:.0f} s; to take that back, remove {home.preemption_file}"
    )
    return 0


def _status(arguments: argparse.Namespace) -> int:
    from gridagent.node.users.guest_home import home_of_caller
    from gridagent.runner.agent_client import query_agent

    print(json.dumps(query_agent(home_of_caller(arguments.home)), indent=2))
    return 0


def _version(_: argparse.Namespace) -> int:
    print(__version__)
    return 0
