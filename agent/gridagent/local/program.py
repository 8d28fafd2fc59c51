"""What a training process knows of the command that has led to it. See `launcher/hook.py`."""

import contextlib
import os
import signal
import sys
from pathlib import Path

import msgspec

from gridagent.common.script import is_python, is_shell, script_args
from gridagent.exits import notes, process
from gridagent.launcher import hook
from gridagent.launcher.site.gridagent_hook import program_key
from gridagent.local.environment import EXIT_LEFT, TASK, carried_variables, initial_environment
from gridagent.wire.session import Program

#: An agent takes no larger message from a guest.
_PROGRAM_BYTES_MAX = 32 << 10


def own_roots() -> list[str]:
    """Return `Hello.roots`."""
    wrapper = hook.read_settings(os.environ).wrapper
    return [hook.root_folder(), *([wrapper.root] if wrapper else [])]


def own_program_key() -> str:
    """Return where the hook must park a spare for this process; "" if the hook does not reach that far."""
    if "gridagent_hook" not in sys.modules:
        return ""
    return hook.read_settings(os.environ).program or program_key(sys.orig_argv)


def own_program() -> Program | None:
    """Return this process's command line if a wrapper has started it as a rank, and a spare can run that."""
    settings = hook.read_settings(os.environ)
    if settings.wrapper is None or settings.program or not (words := script_args(sys.orig_argv)):
        return None
    variables = hook.without_site(initial_environment() or os.environ)
    started_in = getattr(sys.modules.get("gridagent_hook"), "started_in", "") or os.getcwd()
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
    for pid in reversed(process.lineage(os.getpid())[1:]):  # from the top, so that none sees its child die
        with contextlib.suppress(OSError):
            if process.variables(pid).get(TASK) == task and _runs_scripts(process.executable(pid)):
                os.kill(pid, signal.SIGKILL)


def _runs_scripts(program: str) -> bool:
    """Other wrappers, such as a container's runtime, only clean up after their child."""
    return is_python(program) or is_shell(program)


def status_of_task(socket: Path, task: str, status: int) -> int:
    """Return the status of a task's command, which has exited with `status`."""
    folder = notes.folder_of(socket)
    noted = [note.status for note in notes.read(folder, task) if note.status is not None]
    notes.remove(folder, task)
    return noted[-1] if noted else status
