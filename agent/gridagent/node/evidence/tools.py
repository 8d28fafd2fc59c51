"""Run the node's diagnostic programs with time and size limits, and kill everything they start."""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from gridagent.node.exits.process import stat_fields

PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.05
#: How long to wait for a killed program; one that hangs in the kernel is abandoned.
KILL_WAIT_S = 1.0


def find(name: str) -> str | None:
    """Return a program's path, from PATH or next to this Python."""
    beside = Path(sys.executable).with_name(name)
    return shutil.which(name) or (str(beside) if os.access(beside, os.X_OK) else None)


def run(command: Sequence[str], folder: str, bytes_max: int, seconds: float) -> tuple[bytes, str]:
    """Run a program and return its output and what went wrong, or "". Raises `OSError` if it cannot start.

    It runs in `folder`, and the files it writes there count toward `bytes_max`.
    """
    end_s = time.monotonic() + seconds
    before = _size(folder)
    environment = {"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C", "TMPDIR": folder}
    with tempfile.TemporaryFile(dir=folder) as output:
        child = subprocess.Popen(
            command,
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        problem = ""
        try:
            while child.poll() is None and not problem:
                if time.monotonic() >= end_s:
                    problem = f"{command[0]} timed out after {seconds:.0f} s and was killed"
                elif os.fstat(output.fileno()).st_size + _size(folder) - before > bytes_max:
                    problem = f"{command[0]} wrote more than {bytes_max} bytes and was killed"
                else:
                    time.sleep(POLL_S)
        finally:
            _kill(child)
        if not problem and child.returncode:
            problem = f"{command[0]} exited with status {child.returncode}"
        output.seek(0)
        return output.read(bytes_max), problem


def become_subreaper() -> None:
    """Become a subreaper, so that orphaned descendants in any session become this process's children."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)


def kill_children() -> None:
    """Kill every child of this process and, after `become_subreaper`, all their descendants."""
    for _ in range(round(KILL_WAIT_S / POLL_S)):  # not by the clock: on a busy node one round may take longer
        if not (left := _children()):
            return
        for pid in left:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(OSError):
                os.waitpid(pid, os.WNOHANG)
        time.sleep(POLL_S)


def _children() -> list[int]:
    """Return the pids of this process's current children, including zombies."""
    pids = filter(str.isdecimal, os.listdir("/proc"))
    return [int(pid) for pid in pids if stat_fields(pid)[1:2] == [str(os.getpid())]]


def _size(folder: str) -> int:
    """Return the total size of the files below a folder."""
    total = 0
    for directory, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):
                total += os.lstat(os.path.join(directory, name)).st_size
    return total


def _kill(child: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(OSError):
        os.killpg(child.pid, signal.SIGKILL)
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(KILL_WAIT_S)
