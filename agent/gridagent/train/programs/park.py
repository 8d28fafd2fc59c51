"""A parked spare: torch imported, no rank yet. `specialise` makes it run a rank's script.

It waits for its node's agent, takes the rank's launch as registered by `gridagent exec`, and runs the
script in this process, against fake process groups, until it is warm. It then blocks in the script's
`end_step` until it takes the rank over or exits.
"""

import atexit
import builtins
import gc
import importlib
import io
import os
import queue
import re
import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch

from gridagent import wire
from gridagent.common.local import command_progress
from gridagent.common.local.agent_link import LinkError
from gridagent.common.local.environment import become_rank_of, release_exit_status
from gridagent.common.local.program import end_wrapper, warn_of_foreign_rank
from gridagent.common.local.surroundings import describe_pool
from gridagent.common.log_level import set_up_agent_log
from gridagent.common.notice import print_notice
from gridagent.common.plural import plural
from gridagent.runner.hook import with_site
from gridagent.runner.placement.place import is_place
from gridagent.runner.reports import RUNNER_SOCKET, report_now
from gridagent.runner.restarts.borrowed import Loan, become_runner, borrowed_command, start_runner
from gridagent.train import CONTEXT
from gridagent.train.collectives import backend, fake_dcp
from gridagent.train.collectives.fake_group import FakeGroup, install_rendezvous
from gridagent.train.common import allocator, gpu_choice
from gridagent.train.errors import SessionError
from gridagent.train.handover.requests import check_spare_handover
from gridagent.train.handover.startup_transfer import Receiver
from gridagent.train.injected import FILE_GUARD, HOOK, START_UP, FilePhase
from gridagent.train.programs.script import run_script
from gridagent.train.quorum import membership
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.rank import script_line
from gridagent.train.step.process_age import process_age_s
from gridagent.train.transport import transfer_key
from gridagent.wire.rejoin import Rejoin
from gridagent.wire.runner import MAX_RESTARTS, runner_of

_SETTLE_S = 2.0


def main(wanted_gpu: str = "") -> int:
    """Wait until the agent assigns a rank, then run that rank's script and return its exit status."""
    try:
        if not (socket := os.environ.get("GRIDAGENT_SOCKET")):
            raise SessionError("GRIDAGENT_SOCKET is not set; start it with `gridagent park`")
        gpu = gpu_choice.choose_for_spare(wanted_gpu, Path(socket).parent)
        # A context of the pool's process would take memory from the spare that gets its GPU.
        (CONTEXT.identity.use_gpu if CONTEXT.identity.seat.pool else select_gpu)(gpu)
    except SessionError as error:
        print(f"gridagent park: {error}", file=sys.stderr)
        return 2
    _note_warm_rank()
    link = CONTEXT.connect()
    assert link is not None
    requests: queue.SimpleQueue[wire.Specialise | None] = queue.SimpleQueue()
    recordings = Receiver()

    def specialise(args: dict[str, Any]) -> Any:
        _check_parked()
        order = msgspec.convert(args, wire.Specialise)
        _check_imports_fit(order.launch)
        CONTEXT.spare = order
        if MAX_RESTARTS in CONTEXT.spare.launch.env and RUNNER_SOCKET not in os.environ:
            start_runner(_loan(CONTEXT.spare.launch, wanted_gpu))
        CONTEXT.registry.recording.load(recordings.take(CONTEXT.spare.handover))
        requests.put(order)
        _await_warm_up()
        if CONTEXT.startup.failed or CONTEXT.session is None:
            raise LinkError(
                f"the script ended during warm-up: {CONTEXT.startup.failed or 'it created no Session'};"
                " a spare runs it from its first line, alone and without overwriting files: do what needs"
                " more only if `session.is_owner`, or in `session.on_takeover`"
            )
        report: wire.SessionReport = CONTEXT.session.runtime.at_boundary(CONTEXT.session.report)
        if report.buckets != CONTEXT.spare.buckets:
            raise LinkError(
                f"DDP's buckets are {report.buckets!r} here and {CONTEXT.spare.buckets!r} in the job: "
                "mismatched gradients would be reduced. Is the model built in the same way on every rank?"
            )
        report_now()  # its runner must know that it is in use before any handover can commit
        return wire.plain(report)

    def retire(args: dict[str, Any]) -> Any:
        check_spare_handover(CONTEXT.spare, args)
        FILE_GUARD.remove_temporary_files()
        threading.Timer(0.2, _exit_unneeded).start()
        return {}

    def enlist(args: dict[str, Any]) -> Any:
        _check_parked()
        loan = _loan(msgspec.convert(args["launch"], wire.LaunchSpec), wanted_gpu)
        _check_can_run(*borrowed_command(loan.launch))
        link.close(wire.Farewell("retired"))
        become_runner(loan)

    link.handlers |= {"specialise": specialise, "retire": retire, "enlist": enlist}
    link.handlers["pool"] = lambda _args: describe_pool()
    link.handlers["rejoin"] = lambda args: _rejoin(msgspec.convert(args, Rejoin), requests.put)
    link.handlers |= {"startup": recordings.receive, "meet": recordings.meet, "key": transfer_key.reserve}
    _import_ahead()
    request = requests.get()
    if request is None:
        return 0
    try:
        return run_as_rank(request)
    finally:
        link.wait_for_commands(_SETTLE_S)  # let the pending reply report why the script ended


def _note_warm_rank() -> None:
    if START_UP.warm_until_s:
        CONTEXT.identity.seat = msgspec.structs.replace(
            CONTEXT.identity.seat, warm_as=int(os.environ["RANK"])
        )


def _import_ahead() -> None:
    """The first optimizer imports half of torch, which takes seconds: do it before a job is stalled."""
    optimizer = torch.optim.SGD([torch.zeros(1)])
    if not START_UP.warm_until_s:  # there the adapters would take this step for the script's
        optimizer.step()
    importlib.import_module("torch.distributed.checkpoint")
    gc.freeze()
    atexit.register(gc.unfreeze)  # or libraries such as triton report leaks, in dozens of lines
    gc.enable()


def _exit_unneeded() -> None:
    end_wrapper()
    os._exit(release_exit_status())


def _await_warm_up() -> bool:
    """Return whether the script got warm, or ended, in time. The agent enforces the plan's deadline."""

    def gauge() -> str:
        session = CONTEXT.session
        return f"{command_progress.files_read()}, {f'at step {session.step}' if session else 'starting'}"

    command_progress.current().watch(gauge)
    return CONTEXT.startup.warm.wait(wire.OPERATION_S_MAX)


def _loan(launch: wire.LaunchSpec, wanted_gpu: str) -> Loan:
    gpu = CONTEXT.identity.seat.gpu
    return Loan(runner_of(CONTEXT.identity.session_id), launch, wanted_gpu, gpu.index if gpu else -1)


def _check_can_run(command: list[str], folder: str) -> None:
    program = os.path.join(folder, command[0]) if "/" in command[0] else command[0]
    if not os.path.isdir(folder) or not shutil.which(program):
        raise LinkError(f"this node lacks {command[0]}, or the job's folder {folder}")


def _check_imports_fit(launch: wire.LaunchSpec) -> None:
    """A warm Python has imported the script's libraries as one rank. Lightning, for one, keeps that rank."""
    is_other_rank = os.environ.get("RANK") != str(launch.rank)
    if is_other_rank and any(is_place(name) or name == "LOCAL_RANK" for name in START_UP.kept_variables):
        raise LinkError(f"this spare has imported the script's libraries as rank {os.environ.get('RANK')}")


def _check_parked() -> None:
    if (spare := CONTEXT.spare) is not None:
        raise LinkError(f"this spare is already rank {spare.launch.rank} of {spare.launch.job}")


def _rejoin(order: Rejoin, run: Callable[[wire.Specialise], None]) -> Any:
    """Carry out the command `rejoin`. The spare stays parked if it cannot reach the job."""
    _check_parked()
    launch, pair = order.launch, transfer_key.key_for(order.handover)
    if (launch.rank, pair.public.hex()) not in [(peer.rank, peer.key) for peer in order.ticket.peers]:
        raise LinkError(f"the ticket does not admit this spare as rank {launch.rank}")
    settings = membership.settings_of(launch.env)
    transfer_key.forget(order.handover)
    mesh = Mesh(launch.rank, pair, settings.timeout_s)
    mesh.start(order.ticket)
    membership.rejoin(mesh, settings, CONTEXT.registry.recording)
    CONTEXT.spare = wire.Specialise(
        handover=order.handover, launch=launch, epoch=0, step=0, gpu_by_local_rank=order.gpu_by_local_rank
    )
    run(CONTEXT.spare)
    if not _await_warm_up() or CONTEXT.startup.failed or CONTEXT.session is None:
        raise LinkError(
            f"the script did not reach its first step: {CONTEXT.startup.failed or 'it took too long'}"
        )
    return {"step": CONTEXT.session.step}


def select_gpu(gpu: wire.Gpu | None) -> None:
    """Make this the process's GPU. DeviceMesh selects none by itself once the driver is initialised."""
    CONTEXT.identity.use_gpu(gpu)
    if gpu:
        torch.accelerator.set_device_index(gpu.index)


def run_as_rank(spec: wire.Specialise) -> int:
    """Run the rank's script against fake process groups and return its exit status."""
    launch = spec.launch
    CONTEXT.identity.take_over(launch.env)
    CONTEXT.startup.parked_s = process_age_s()
    if isinstance(sys.stdout, io.TextIOWrapper):  # else the warm-up's losses come out later, as the rank's
        sys.stdout.reconfigure(line_buffering=True)
    print_notice(f"spare for rank {launch.rank}: until it takes over, ignore the steps that it prints")
    allocator.follow_environment()
    select_gpu(gpu := CONTEXT.identity.seat.gpu)
    become_rank_of(os.environ, launch, gpu.index if gpu and spec.gpu_by_local_rank else launch.local_rank)
    if HOOK in os.environ:  # a loader's workers may have to borrow gridagent too
        os.environ.update(with_site(os.environ))
    set_up_agent_log()  # the rank's level
    CONTEXT.identity.join_job()
    _follow_thread_count()
    backend.take_over()
    buckets = _buckets(spec.buckets)
    CONTEXT.registry.fake_group_factory = lambda rank, size: FakeGroup(rank, size, buckets)
    fake_dcp.install(lambda: CONTEXT.registry.fake_group_factory is not None)
    install_rendezvous(launch.world_size, launch.rank)
    try:
        os.chdir(launch.folder)
        # Python has read PYTHONPATH long ago. The script's folder goes before these.
        sys.path[:0] = [os.path.abspath(p) for p in launch.env.get("PYTHONPATH", "").split(os.pathsep) if p]
        FILE_GUARD.enter(FilePhase.START_UP)
        START_UP.begin_spare()
        _run(launch)
    except SystemExit as error:
        _note_script_end(f"it exited with {error.code}", int(bool(error.code)))
        raise
    except BaseException as error:
        _note_script_end(f"{type(error).__name__}{script_line.of_error(error)}: {error}", 1)
        if not isinstance(error, Exception):
            raise
        sys.excepthook(*sys.exc_info())  # the script's failure, not one of gridagent
        return 1
    _note_script_end(f"it finished within {plural(spec.warmup_steps, 'step')} of step {spec.step}", 0)
    return 0


def _follow_thread_count() -> None:
    """Apply OMP_NUM_THREADS, which torch has read long ago: now, and again when the script imports torch.

    The script may set the variable before that import, which takes effect in a rank.
    """
    real_import = builtins.__import__

    def apply() -> None:
        if (threads := os.environ.get("OMP_NUM_THREADS", "")).isdecimal() and int(threads):
            torch.set_num_threads(int(threads))

    def import_and_apply(name: str, *args: Any, **kwargs: Any) -> Any:
        importer = sys._getframe(1).f_globals.get("__name__", "")
        is_ours = importer.partition(".")[0] in ("torch", "gridagent")
        if name.partition(".")[0] in ("torch", "gridagent") and not is_ours:
            builtins.__import__ = real_import
            apply()
        return real_import(name, *args, **kwargs)

    apply()
    builtins.__import__ = import_and_apply


def _note_script_end(why: str, status: int) -> None:
    """`why` is for the plan, if the script has ended before the spare was warm."""
    if not CONTEXT.startup.warm.is_set():  # so it has never had the rank
        atexit.register(end_wrapper, status)
    elif not status:
        warn_of_foreign_rank()
        return
    CONTEXT.startup.failed = why
    CONTEXT.startup.warm.set()


def _run(launch: wire.LaunchSpec) -> None:
    """Run `python [-m] script args` in this process, as `__main__`."""
    if not (words := launch.words):
        raise LinkError(f"a spare can run `python SCRIPT ...` or `python -m MODULE ...`, not {launch.argv!r}")
    own = os.environ.get("LOCAL_RANK", "0")  # DeepSpeed's launcher passes it as an argument too
    run_script([re.sub(r"^(--local[-_]rank=)[0-9]+$", rf"\g<1>{own}", word) for word in words])


def _buckets(text: str) -> list[list[int]] | None:
    """Parse one DDP's bucket layout ("5 4,3 2 1 0"). Several cannot be told apart by their broadcasts."""
    if not text or ";" in text:
        return None
    return [[int(index) for index in bucket.split()] for bucket in text.split(",")]
