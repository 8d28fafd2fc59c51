"""Pass a launcher's signals on to a command, so that each reaches it as it would without gridagent."""

import contextlib
import os
import select
import signal
import subprocess
import time

from gridagent.common.script import is_python, is_shell
from gridagent.node.exits import process
from gridagent.runner.tree import Tree

#: The signals that warn a job, called notices here. Other signals end the job.
NOTICES = (signal.SIGUSR1, signal.SIGUSR2)
_WITNESS = """trap '' HUP INT QUIT TERM; trap 'echo; again=1' USR1 USR2
while again=; read -r _ || [ "$again" ]; do :; done"""
#: Slurm signals the processes of a step within this time.
_WITNESS_S = 0.5
#: How long a training process that has outlived its wrapper gets to write a checkpoint.
_SAVE_S = 600.0


class Witness:
    """Tells whether Slurm has sent a notice to this process's children too.

    That depends on the site's `ProctrackType` and `SignalChildrenProcesses`, which a container cannot read.
    So in a Slurm job the witness starts one more child, which does nothing but report the notices that it
    gets.

    Args:
        own_session: Whether the children that matter have a session of their own.
    """

    def __init__(self, *, own_session: bool) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        if "SLURM_JOB_ID" in os.environ:
            with contextlib.suppress(OSError):
                self._process = subprocess.Popen(
                    ["/bin/sh", "-c", _WITNESS],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.DEVNULL,
                    start_new_session=own_session,
                )

    @property
    def pids(self) -> list[int]:
        return [self._process.pid] if self._process else []

    def has_seen_notice(self) -> bool:
        """Return whether the witness got the notice too. Call it once for each notice to this process."""
        if self._process is None or (said := self._process.stdout) is None:
            return False
        return bool(select.select([said], [], [], _WITNESS_S)[0] and os.read(said.fileno(), 1))

    def close(self) -> None:
        witness = self._process
        self._process = None
        if witness:
            witness.kill()
            witness.communicate()


class Relay:
    """Passes signals on to one command. Its methods raise nothing.

    Args:
        pid: The command's process.
        tree: The processes of a wrapper; None for a command that is the training process itself.
        to_group: Send a signal that ends the command to its process group, as torchrun does.
    """

    def __init__(self, pid: int, tree: Tree | None, *, to_group: bool) -> None:
        self._pid = pid
        self._tree = tree
        self._to_group = to_group
        #: The Pythons that ran below the wrapper when it was told to end: pid -> identity.
        self._pythons: dict[int, str] = {}
        self._owed = 0  #: the signal that those Pythons have not received yet
        self._until_s = 0.0

    def send(self, number: int) -> None:
        """Send a signal to the command.

        A notice would kill a shell, so below a wrapper it goes to the first processes that catch it.
        """
        if number in NOTICES:
            if not (self._tree and self._tree.signal_handlers(number)):
                _signal(self._pid, number)
            return
        if self._tree:
            below = [found.pid for found in self._tree.processes()]
            pythons = [pid for pid in below if is_python(process.executable(pid))]
            self._pythons = {pid: process.identity(pid) for pid in pythons}
            self._owed = 0 if self._to_group else number
            self._until_s = time.monotonic() + _SAVE_S
        _signal(-self._pid if self._to_group else self._pid, number)

    def has_survivors(self) -> bool:
        """Return whether a Python still runs below a wrapper that was told to end and has exited.

        A shell does not wait for its Python. One that has missed the signal gets it now.
        """
        alive = [pid for pid, was in self._pythons.items() if was and process.identity(pid) == was]
        for pid in alive if self._owed else ():
            _signal(pid, self._owed)
        self._owed = 0
        return bool(alive) and time.monotonic() < self._until_s


def why_sigterm_is_lost() -> str:
    """Return what to do if SIGTERM kills a process between srun and this one: Slurm then ends the step."""
    above = process.lineage(os.getpid())[1:]
    task = os.environ.get("SLURM_TASK_PID", "") if os.environ.get("SLURM_STEP_ID", "").isdecimal() else ""
    if not task.isdecimal() or int(task) not in above:
        return ""
    lost = "a preemption would leave no time to save, since it ends the"
    for pid in reversed(above[: above.index(int(task)) + 1]):
        with contextlib.suppress(OSError):
            name = process.read_proc(pid, "comm").strip()
            # Apptainer stays as a parent only for --fakeroot, if /etc/subuid lacks the user.
            if name in ("apptainer", "singularity", "fakeroot"):
                return (
                    f"{lost} {name} above: write `unshare -r apptainer exec` for `apptainer exec --fakeroot`"
                )
            is_script = is_shell(name) or is_shell(process.executable(pid))
            if is_script and not process.catches(pid, signal.SIGTERM, or_ignores=True):
                return f"{lost} shell above: put `exec` before our command"
    return ""


def _signal(pid: int, number: int) -> None:
    with contextlib.suppress(OSError):
        os.kill(pid, number)
