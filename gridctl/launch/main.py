"""Run one launcher: find its place, meet the other nodes, run its ranks, and report how the job has ended."""

import argparse
import os
import secrets
import shutil
import signal
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from gridagent.errors import AgentError
from gridagent.launcher import requeue
from gridagent.launcher.containers import why_place_is_lost
from gridagent.launcher.relay import why_sigterm_is_lost
from gridagent.launcher.runner import options as restart_options
from gridagent.local.gpu_check import why_unmonitored
from gridagent.local.names import job_name_error
from gridagent.wire.exits import EXIT_REQUEUE
from gridagent.wire.levels import CHECKPOINT, LEVELS, LIVE, SESSION
from gridctl.common import shared_files
from gridctl.common.job_folder import JOBS, JobFolder
from gridctl.errors import UsageError
from gridctl.launch import address, banner, jobs, levels, request, settings, site
from gridctl.launch import script as scripts
from gridctl.launch.gathering import Launch, gather
from gridctl.launch.node import Node
from gridctl.launch.notices import LaunchFailed, folder_problem, say
from gridctl.launch.processes import Signals, adopt_orphans
from gridctl.launch.records import Applicant, Seat, Start, start_file
from gridctl.launch.runners import rank_variables
from gridctl.model.recovery.protection import AUTO

#: In a site's fleet, a name gets a suffix and the user's number.
_NAME_CHARS_MAX = 43


@dataclass(frozen=True, kw_only=True)
class Options:
    """The command line of `gridctl launch`."""

    command: list[str]
    folder: Path
    rendezvous: request.Rendezvous = field(default_factory=request.Rendezvous)
    wish: jobs.Wish = field(default_factory=jobs.Wish)
    nproc_per_node: str = "1"
    local_addr: str = ""
    role: str = "default"
    notify: str = ""
    node_check: str = ""
    framework: bool | None = None  #: None: by the script's imports
    protect: str = ""  #: a level, or "auto"; "": as the policy says
    restarts: Mapping[str, str] = field(default_factory=dict)  #: options of `gridagent exec` -> their values
    ignored: tuple[str, ...] = ()  #: torchrun's flags that were given and have no effect


def check(options: Options) -> None:
    """Raise `UsageError` for a mistake that would otherwise show in each runner, or in the controller."""
    if options.wish.name and (flaw := job_name_error(options.wish.name)):
        raise UsageError(f"--job: {flaw}")
    if len(options.wish.name) > _NAME_CHARS_MAX:
        raise UsageError(f"--job: a name may have at most {_NAME_CHARS_MAX} characters")
    if options.protect not in ("", AUTO, *LEVELS):
        raise UsageError(
            f"invalid --protect {options.protect[:40]!a}: give auto, restart, checkpoint or live"
        )
    if options.notify:
        settings.receiver_for(options.notify)
    parser = argparse.ArgumentParser()
    restart_options.add_options(parser)
    words = [f"{option}={value}" for option, value in options.restarts.items()]
    try:
        restart_options.apply_options(parser.parse_args(words), dict(os.environ))
    except AgentError as error:
        raise UsageError(str(error)) from None


def run(options: Options) -> int:
    """Run this node's part of the job, and return the job's status. Raises `GridctlError`."""
    launch = _resolve(options)
    has_site_agent = site.has_agent()
    if launch.place.scheduler == "kubernetes" and site.has_pod_mount():
        site.become_pod_launcher(launch, _runner_options(options, launch))
    signals = Signals()
    adopt_orphans()
    own_address = _address(options, launch)
    with address.reserve_port(own_address, launch.master_port) as port:
        own = Applicant(
            token=secrets.token_hex(8),
            index=launch.place.index,
            host=os.environ.get("SLURMD_NODENAME") or socket.gethostname().partition(".")[0],
            address=own_address,
            port=port.getsockname()[1],
            shape=(launch.place.nodes, launch.place.spares, launch.ranks_per_node),
            sizes=launch.place.sizes.text if launch.place.sizes else "",
            has_site_agent=has_site_agent,
        )
        try:
            jobs.prepare_folder(launch.top)
            seat = gather(launch, own, lambda: bool(signals.ending))
            if seat is None:
                return 128 + signals.ending
            if not seat.job:
                if not (launch.place.shares_log and seat.position):
                    say(seat.why)
                return seat.status
            job = JobFolder(launch.top / JOBS / seat.job)
            node = _prepare(options, launch, job, seat, own_address, signals)
        except OSError as error:
            raise LaunchFailed(folder_problem(launch.top, error)) from error
        if seat.position:
            port.close()
        ending = node.run()
    if ending.status == 0 and ending.speaker == seat.node:  # nothing will ever resume from them
        shutil.rmtree(job.saves, ignore_errors=True)
    if not launch.place.shares_log or ending.speaker == seat.node:
        say(*banner.last_lines(job.name, ending))
    if launch.place.scheduler == "slurm" and ending.status == EXIT_REQUEUE and not seat.position:
        signals.wait_for_next(requeue.outlast_s(was_terminated=signals.ending == signal.SIGTERM))
    return ending.status


def _resolve(options: Options) -> Launch:
    flags = options.rendezvous
    script = scripts.inspect(options.command, os.environ)
    if options.framework is not None and script.framework != SESSION:
        script = replace(script, framework=(script.framework or scripts.UNKNOWN) if options.framework else "")
    elif options.protect in (CHECKPOINT, LIVE) and not script.framework:  # a library may make the trainer
        script = replace(script, framework=scripts.UNKNOWN)
    if not (flags.nnodes or flags.standalone) and (why := why_place_is_lost(os.environ)):
        raise UsageError(why)
    place = request.find_place(flags, os.environ, socket.gethostname(), f"{script.digest} {options.wish}")
    if place.scheduler == "kubernetes" and place.total == 1:  # each pod runs a job of its own, as in a sweep
        index = os.environ["JOB_COMPLETION_INDEX"]
        script = replace(script, variables={**script.variables, "JOB_COMPLETION_INDEX": index})
        place = replace(place, group=f"{place.group}-{int(index) if index.isdecimal() else 0}")
    if options.ignored:
        note = (
            f"{', '.join(options.ignored)}: ignored here. All output is printed, and `gridctl logs` keeps it"
        )
        place = replace(place, notes=(*place.notes, note))
    if why := why_sigterm_is_lost():
        place = replace(place, notes=(*place.notes, why))
    if why := why_unmonitored():
        place = replace(place, notes=(*place.notes, f"{why}. So no warning of theirs can move a rank"))
    top = options.folder.expanduser().absolute()
    if not top.parent.is_dir():
        raise UsageError(f"--folder: {top.parent} does not exist on {socket.gethostname()}: is it mounted?")
    return Launch(
        top=top,
        place=place,
        script=script,
        wish=options.wish,
        ranks_per_node=scripts.count_ranks(options.nproc_per_node, script.python_with_torch),
        master_addr=flags.master_addr,
        master_port=flags.master_port,
        notify=options.notify,
        node_check=options.node_check,
        protect=options.protect or (LIVE if options.framework else ""),
    )


def _address(options: Options, launch: Launch) -> str:
    if options.local_addr:
        return address.given_address(options.local_addr)
    if launch.place.total == 1 and not launch.place.scheduler:
        return address.LOOPBACK
    flags = options.rendezvous
    endpoint = flags.rdzv_endpoint
    peers = [flags.master_addr, endpoint.rpartition(":")[0] or endpoint] if launch.place.total > 1 else []
    return address.own_address([peer for peer in peers if peer])


def _runner_options(options: Options, launch: Launch) -> list[str]:
    words = ["--auto-resume", *(f"{option}={value}" for option, value in options.restarts.items())]
    if launch.script.framework:
        words.append("--auto")
    if sizes := launch.place.sizes:
        words += [f"--nnodes={sizes.text}", f"--any-size={'yes' if sizes.any_size else 'no'}"]
    return words


def _prepare(
    options: Options, launch: Launch, job: JobFolder, seat: Seat, own_address: str, signals: Signals
) -> Node:
    """Print the first lines, and return the node. Raises `OSError` or `LaunchFailed`."""
    start = shared_files.read(start_file(job, seat.start), Start)
    if start is None:
        raise LaunchFailed(
            f"{start_file(job, seat.start)} cannot be read: do all nodes mount the same folder?"
        )
    if seat.position >= len(start.nodes):
        say(f"{seat.node} joins the running job {job.name} as a spare")
    elif not (launch.place.shares_log and seat.position):
        notifies = bool(launch.notify) or (launch.top / "notify.toml").exists()
        restarts_max = int(options.restarts["--max-restarts"])
        say(*banner.first_lines(launch, job.name, start, restarts_max=restarts_max, notifies=notifies))
    program = [launch.script.python, "-P", "-m", "gridagent", "exec", f"--job={job.name}"]
    program += _runner_options(options, launch)
    if not start.may_have_checkpoint:
        program.append("--fresh")
    environ = rank_variables(
        os.environ,
        start,
        nodes=start.training_nodes or launch.place.nodes,
        ranks_per_node=launch.ranks_per_node,
        run_id=options.rendezvous.rdzv_id or job.name,
        role=options.role,
    )
    environ |= levels.rank_variables(job, seat.start, start, launch.script.framework)
    return Node(launch, job, seat, start, own_address, program, environ, signals)
