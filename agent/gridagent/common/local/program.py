"""What a training process knows of the command that has led to it. See `runner/hook.py`."""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec

from gridagent.common.local.environment import TASK, carried_variables, initial_environment
from gridagent.common.notice import print_notice
from gridagent.common.script import is_python, is_shell, script_args
from gridagent.inject import hook as injected_hook
from gridagent.inject.monitor import exit_status
from gridagent.job.status import EXIT_LEFT
from gridagent.node.exits import notes, process
from gridagent.runner import hook
from gridagent.wire.session import Program

#: An agent takes no larger message from a guest.
_PROGRAM_BYTES_MAX = 32 << 10


def own_roots() -> list[str]:
    """Return `Hello.roots`."""
    wrapper = hook.read_settings(os.environ).wrapper
    return [hook.root_folder(), *([wrapper.root] if wrapper else [])]


def own_program_key() -> str:
    """Return where the hook must park a spare for this process; "" if the hook does not reach that far."""
    if not injected_hook.has_run:
        return ""
    return hook.read_settings(os.environ).program or injected_hook.program_key(sys.orig_argv)


def own_program() -> Program | None:
    """Return this process's command line if a wrapper has started it as a rank, and a spare can run that."""
    settings = hook.read_settings(os.environ)
    if settings.wrapper is None or settings.program or not (words := script_args(sys.orig_argv)):
        return None
    variables = hook.without_site(initial_environment() or os.environ)
    started_in = injected_hook.started_in or os.getcwd()
    program = Program(words, started_in, carried_variables(variables, settings.wrapper.env_allow))
    try:
        return program if len(msgspec.msgpack.encode(program)) < _PROGRAM_BYTES_MAX else None
    except UnicodeEncodeError:
        return None


def end_wrapper(status: int = EXIT_LEFT) -> None:
    """Call it when this process is about to exit without a rank, while the training goes on elsewhere.

    A script above it would go on to the lines that follow the training, such as an upload or a clean-up. So
    that script is killed, and a note tells the task the `status` that it would have passed on.
    """
    task = os.environ.get(TASK)
    if not (task and hook.read_settings(os.environ).wrapper):
        return
    notes.write_child(notes.folder_of(os.environ["GRIDAGENT_SOCKET"]), task, status, None)
    for pid in list(_wrappers()):  # from the top, so that none sees its child die
        if _runs_scripts(process.executable(pid)):
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)


def _wrappers() -> Iterator[int]:
    """Yield the ancestors that belong to this process's command, the topmost first."""
    for pid in reversed(process.lineage(os.getpid())[1:]):
        with contextlib.suppress(OSError):
            if process.variables(pid).get(TASK) == os.environ.get(TASK, ""):
                yield pid


def _runs_scripts(program: str) -> bool:
    """Other wrappers, such as a container's runtime, only clean up after their child."""
    return is_python(program) or is_shell(program)


def status_of_task(socket: Path, task: str, status: int) -> int:
    """Return the status of a task's training process, whose command has exited with `status`."""
    folder = notes.folder_of(socket)
    noted = [note.status for note in notes.read(folder, task) if note.status is not None]
    notes.remove(folder, task)
    hidden = hidden_status_of(socket, task)
    with contextlib.suppress(OSError):
        os.unlink(exit_status.file_of(str(socket), task))
    if hidden and not (status or noted):
        how = f"exited with status {hidden}" if hidden > 0 else "was killed"
        print_notice(f"the training process {how}, though its command has exited with 0")
    return noted[-1] if noted else status or hidden


def hidden_status_of(socket: Path, task: str) -> int:
    """Return how a wrapper's training process has ended, if it has; 0 if that was well, or is unknown."""
    written = notes.read_file(Path(exit_status.file_of(str(socket), task)))
    return exit_status.hidden_status(written.decode(errors="replace").split())


def warn_of_foreign_rank() -> None:
    """Call it when a former spare has finished the training. Its shell's `RANK` cannot be changed."""
    place = hook.read_settings(initial_environment() or {}).place
    is_foreign = os.environ.get("RANK") == "0" != place.get("RANK", "0")
    if is_foreign and any(is_shell(process.executable(pid)) for pid in _wrappers()):
        print_notice(
            f"rank 0 has moved, so the lines after Python run with RANK={place['RANK']}."
            " If some are for rank 0 alone, run them yourself"
        )
