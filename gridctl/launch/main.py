"""Run one launcher: find its place, meet the other nodes, run its ranks, and report how the job has ended."""

import argparse
import contextlib
import os
import secrets
import shutil
import signal
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from gridagent.common.local.gpu_check import why_unmonitored
from gridagent.common.local.names import job_name_error
from gridagent.errors import AgentError
from gridagent.job.status import EXIT_REQUEUE
from gridagent.runner import options as restart_options
from gridagent.runner.containers import why_place_is_lost
from gridagent.runner.relay import why_sigterm_is_lost
from gridagent.wire.levels import CHECKPOINT, LEVELS, LIVE, SESSION
from gridagent.wire.runner import USES_ALL_RESTARTS
from gridctl.common.job_folder import Ending
from gridctl.common.job_progress import Line
from gridctl.common.sealing import SECRET, secret_in
from gridctl.errors import UsageError
from gridctl.launch import (
    address,
    banner,
    jobs,
    levels,
    own_line,
    own_ranks,
    request,
    settings,
    site,
    torchrun_line,
)
from gridctl.launch import script as scripts
from gridctl.launch.arrival import Arrival
from gridctl.launch.gathering import Launch
from gridctl.launch.node import Node, RankLine, Seated
from gridctl.launch.notices import LaunchFailed, folder_problem, say
from gridctl.launch.ports import SYSTEM_PORTS
from gridctl.launch.processes import Signals, adopt_orphans
from gridctl.launch.records import Applicant, Seat
from gridctl.launch.runners import rank_variables
from gridctl.launch.scratch import Scratch
from gridctl.launch.torchrun_line import Extras, endpoint_of
from gridctl.model.recovery.protection import AUTO

#: In a site's fleet, a name gets a suffix and the user's number.
_NAME_CHARS_MAX = 43


@dataclass(frozen=True, kw_only=True)
class Options:
    """The command line of `gridctl launch`."""

    command: list[str]
    folder: Path
    bucket: str = ""  #: a URL, in place of `folder`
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
    extras: Extras = field(default_factory=Extras)
    uses_all_restarts: bool = False  #: the user has given --max-restarts
    launchers_settings: Mapping[str, str] = field(default_factory=dict)  #: see `other_launchers.Start`
    given: torchrun_line.Line | None = None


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
    if options.wish.continues:
        own_line.check_is_filled_in([*options.command, options.notify], os.environ)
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
    has_site_agent = not launch.bucket and site.has_agent()
    if launch.place.scheduler == "kubernetes" and not launch.bucket and site.has_pod_mount():
        site.become_pod_launcher(launch, _runner_options(options, launch))
    own_ranks.check(options.extras, launch.ranks_per_node, os.environ)
    mode = options.extras.numa_binding
    cpus = scripts.numa_cpus(mode, launch.ranks_per_node, launch.script.python_with_torch) if mode else []
    master = request.find_master(options.rendezvous, launch.place, launch.wish.name or launch.script.name)
    secret = _take_secret()
    takes_late_nodes = bool(secret) and not launch.bucket
    if master and takes_late_nodes and master.port == launch.master_port:  # they must find the master there
        launch = replace(launch, master_port=0)
    signals = Signals(options.extras.ending_signals)
    adopt_orphans()
    with contextlib.ExitStack() as held:
        if launch.bucket:
            scratch = Scratch()
            held.callback(scratch.remove)
            launch = replace(launch, top=scratch.disk / "folder")
        elif (master or launch.place.total == 1) and jobs.is_too_full(launch.top):
            scratch = Scratch()
            held.callback(scratch.remove)
            launch = replace(launch, top=scratch.disk / "folder", full_folder=str(launch.top))
        port = held.enter_context(address.reserve_port(0 if launch.place.index else launch.master_port))
        own = Applicant(
            token=secrets.token_hex(8),
            index=launch.place.index,
            host=os.environ.get("SLURMD_NODENAME") or socket.gethostname().partition(".")[0],
            address=_address(options, launch),
            port=port.getsockname()[1],
            shape=(launch.place.nodes, launch.place.spares, launch.ranks_per_node),
            sizes=launch.place.sizes.text if launch.place.sizes else "",
            has_site_agent=has_site_agent,
        )
        try:
            jobs.prepare_folder(launch.top)
            arrival = Arrival(launch, own, master, secret, lambda: bool(signals.ending))
            held.callback(arrival.close)
            seated = arrival.wait(keeps_address=bool(options.local_addr))
            if seated is None:
                return 128 + signals.ending
            if isinstance(seated, Seat):
                if not (launch.place.shares_log and seated.position):
                    say(seated.why)
                return seated.status
            node = prepare_node(options, arrival.launch, seated, signals, cpus, secret=secret)
        except OSError as error:
            raise LaunchFailed(folder_problem(launch.top, error)) from error
        if seated.seat.position:
            port.close()
        ending = node.run()
    _conclude(launch, seated, ending, signals)
    return ending.status


def _conclude(launch: Launch, seated: Seated, ending: Ending, signals: Signals) -> None:
    """Print the last lines, and remove what nothing needs any more."""
    seat = seated.seat
    owns_saves = ending.speaker == seat.node or not seated.start.shares_folder
    if ending.status == 0 and owns_saves:  # nothing will ever resume from them
        shutil.rmtree(seated.part.saves, ignore_errors=True)
    if not launch.place.shares_log or ending.speaker == seat.node:
        say(*banner.last_lines(seat.job, ending))
    is_requeued = ending.status == EXIT_REQUEUE and not ending.needs_person
    if launch.place.started_by.can_requeue and is_requeued and not seat.position:
        was_terminated = signals.ending == signal.SIGTERM
        signals.wait_for_next(launch.place.started_by.outlast_s(was_terminated=was_terminated))


def _take_secret() -> str:
    """Return the job's secret, which no rank needs. Raises `UsageError`."""
    secret = secret_in(os.environ)
    os.environ.pop(SECRET, None)
    return secret


def _resolve(options: Options) -> Launch:
    flags = options.rendezvous
    script = scripts.inspect(options.command, os.environ)
    script = replace(script, variables={**script.variables, **options.launchers_settings})
    may_be_plain = scripts.may_be_plain_loop(script) and options.framework is not False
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
    if why := why_sigterm_is_lost():
        place = replace(place, notes=(*place.notes, why))
    if why := why_unmonitored():
        place = replace(place, notes=(*place.notes, f"{why}. So no warning of theirs can move a rank"))
    top = options.folder.expanduser().absolute()
    if not top.parent.is_dir():
        raise UsageError(f"--folder: {top.parent} does not exist on {socket.gethostname()}: is it mounted?")
    line = Line()
    if options.given:
        line = own_line.to_keep(options.given, script, place, os.environ, is_in_bucket=bool(options.bucket))
    return Launch(
        ports=SYSTEM_PORTS,
        top=top,
        place=place,
        script=script,
        wish=options.wish,
        ranks_per_node=scripts.count_ranks(options.nproc_per_node, script.python_with_torch),
        master_addr=flags.store[0],
        master_port=flags.store[1],
        notify=options.notify,
        bucket=options.bucket.rstrip("/"),
        node_check=options.node_check,
        protect=options.protect or (LIVE if options.framework else ""),
        watches_loop=may_be_plain and options.protect in (CHECKPOINT, LIVE),
        line=line,
        has_resume_args="--resume-args" in options.restarts,
    )


def _address(options: Options, launch: Launch) -> str:
    if options.local_addr:
        return address.given_address(options.local_addr)
    if launch.place.total == 1 and not launch.place.scheduler:
        return address.LOOPBACK
    flags = options.rendezvous
    peers = [flags.store[0], endpoint_of(flags.rdzv_endpoint)[0]] if launch.place.total > 1 else []
    return address.own_address([peer for peer in peers if peer])


def _runner_options(options: Options, launch: Launch) -> list[str]:
    words = ["--auto-resume", *(f"{option}={value}" for option, value in options.restarts.items())]
    if launch.script.framework:
        words.append("--framework")
    if sizes := launch.place.sizes:
        words += [f"--nnodes={sizes.text}", f"--any-size={'yes' if sizes.any_size else 'no'}"]
    return words


def prepare_node(
    options: Options,
    launch: Launch,
    seated: Seated,
    signals: Signals,
    cpus: Sequence[Sequence[int]] = (),
    *,
    secret: str = "",
) -> Node:
    """Print the first lines, and return the node. Raises `OSError` or `LaunchFailed`."""
    seat, start = seated.seat, seated.start
    if start.watches_loop and not launch.script.framework:
        launch = replace(launch, script=replace(launch.script, framework=scripts.UNKNOWN))
    restarts_max = int(options.restarts["--max-restarts"])
    if seat.position >= len(start.nodes):
        launch.ports.say(f"{seat.node} joins the running job {seat.job} as a spare")
    elif not (launch.place.shares_log and seat.position):
        notifies = bool(launch.notify) or (launch.top / "notify.toml").exists()
        launch.ports.say(
            *banner.first_lines(
                launch, seat.job, start, restarts_max=restarts_max, notifies=notifies, has_secret=bool(secret)
            )
        )
    program = [launch.script.python, "-P", "-m", "gridagent", "exec", f"--job={seat.job}"]
    program += _runner_options(options, launch)
    if not start.may_have_checkpoint:
        program.append("--fresh")
    run_id = options.rendezvous.rdzv_id or seat.job
    environ = rank_variables(
        launch.ports.environ,
        start,
        nodes=start.training_nodes or launch.place.nodes,
        ranks_per_node=launch.ranks_per_node,
        run_id=run_id,
        role=options.role,
        restarts_max=restarts_max if options.uses_all_restarts else 0,
    )
    environ |= levels.rank_variables(seated.part, seat.start, start, launch.script.framework)
    environ |= {USES_ALL_RESTARTS: "1"} if options.uses_all_restarts else {}
    log_folder = own_ranks.make_log_folder(options.extras, run_id)
    if log_folder and not options.extras.log_dir:
        launch.ports.say(f"the ranks' output is written to {log_folder}")
    own = own_ranks.OwnRanks(options.extras, log_folder, cpus)
    return Node(launch, seated, RankLine(program=program, environ=environ, own=own), signals, secret)
