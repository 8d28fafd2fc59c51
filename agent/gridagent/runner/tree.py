"""A rank's processes, and what they do.

Functions import psutil themselves, since a training process loads this file and may lack it. What psutil does
not tell is read from /proc.
"""

import contextlib
import ctypes
import os
import re
import signal
import time
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from gridagent.node.exits.process import catches, read_proc

_KILL_POLL_S = 0.01
_PR_SET_PDEATHSIG = 1
#: psutil's status -> the kernel's letter, which messages and reports carry.
_LETTERS = {
    "running": "R",
    "sleeping": "S",
    "disk-sleep": "D",
    "stopped": "T",
    "tracing-stop": "t",
    "zombie": "Z",
    "dead": "X",
}


class Process(NamedTuple):
    """A process at one moment."""

    pid: int
    state: str  #: as ps prints it
    parent: int
    cpu_s: float


def read_process(pid: int) -> Process | None:
    """Read a process's state, or return None if it has exited or is hidden.

    A zombie counts as exited, unless one of its threads still holds its memory. Nothing that is read here
    needs the process's memory, so it does not block on one that is stuck.
    """
    import psutil

    try:
        process = psutil.Process(pid)
        with process.oneshot():
            state = _LETTERS.get(process.status(), "?")
            if state in "ZX" and process.num_threads() <= 1:
                return None
            times = process.cpu_times()
            return Process(pid, state, process.ppid(), times.user + times.system)
    except (psutil.Error, OSError, IndexError, ValueError):  # the last: a tree without a root has the pid -1
        return None


class Tree:
    """A process and its descendants, and the orphans that this process has inherited as their subreaper.

    Args:
        root: The pid of the topmost member.
        others: Further children of this process, which are not members.
        takes_orphans: False while the orphans belong to another tree.
    """

    def __init__(self, root: int, others: Collection[int] = (), *, takes_orphans: bool = True) -> None:
        self._takes_orphans = takes_orphans
        self._root = root
        self._others = others
        self._members = [root]  #: parents first
        self._outsiders = {os.getpid()}

    def processes(self) -> list[Process]:
        """Return the live members. Processes that are known not to be members are not read again."""
        import psutil

        pids = set(psutil.pids())
        # Another thread may have seen a new child of this process before it was among the others.
        members = [pid for pid in self._members if pid == self._root or pid not in self._others]
        new = list(filter(None, map(read_process, pids.difference(self._outsiders, members))))
        new = [process for process in new if process.pid not in self._others]
        reaper = os.getpid() if self._takes_orphans else -1
        while born := [p for p in new if p.parent == reaper or p.parent in members]:
            members += [process.pid for process in born]
            new = [process for process in new if process not in born]
        found = list(filter(None, map(read_process, members)))
        self._members, self._outsiders = [process.pid for process in found], pids.difference(members)
        return found

    def send_signal(self, number: int) -> list[Process]:
        """Signal all members, and return them."""
        found = self.processes()
        for process in found:
            with contextlib.suppress(OSError):
                os.kill(process.pid, number)
        return found

    def signal_handlers(self, number: int) -> bool:
        """Signal the topmost members that catch the signal, and return whether there were any.

        Signalling all members would kill a wrapping shell.
        """
        below: set[int] = set()
        for process in self.processes():
            if process.parent in below:
                below.add(process.pid)
            elif catches(process.pid, number):
                below.add(process.pid)
                with contextlib.suppress(OSError):
                    os.kill(process.pid, number)
        return bool(below)

    def kill(self, timeout_s: float) -> bool:
        """Kill all members. Returns whether they are gone: one that waits in a driver cannot be killed."""
        until_s = time.monotonic() + timeout_s
        while self.send_signal(signal.SIGKILL):
            if time.monotonic() > until_s:
                return False
            time.sleep(_KILL_POLL_S)
        return True


def descendants() -> list[int]:
    """Return this process's descendants.

    A launcher may begin with some: in `launcher > >(tee log)`, the shell makes tee its child.
    """
    return [process.pid for process in Tree(-1).processes()]


def queued_s(pid: int) -> float:
    """Return how long a process's main thread has waited for a CPU; 0 if the kernel does not say."""
    with contextlib.suppress(OSError, IndexError):
        return int(read_proc(pid, "schedstat").split()[1]) / 1e9
    return 0.0


class Traffic(NamedTuple):
    """Bytes so far, by /proc/PID/io. All are 0 if the kernel does not say."""

    read: int = 0  #: from any file or pipe
    written: int = 0
    fetched: int = 0  #: from storage
    stored: int = 0


def traffic(pid: int, *, of_main_thread: bool = False) -> Traffic:
    """Return the counts of a process, which include those of the children that it has waited for."""
    with contextlib.suppress(OSError, KeyError):
        lines = read_proc(pid, f"task/{pid}/io" if of_main_thread else "io").splitlines()
        counts = dict(line.split(": ") for line in lines)
        return Traffic(*(int(counts[name]) for name in ("rchar", "wchar", "read_bytes", "write_bytes")))
    return Traffic()


def waits_for_child(pid: int) -> bool:
    """Return whether a process's main thread waits for a child to exit, as a shell does."""
    with contextlib.suppress(OSError):
        return read_proc(pid, "wchan") in ("do_wait", "kernel_wait4", "__do_sys_waitid")
    return False


def written_files(pid: int) -> dict[str, tuple[int, int]]:
    """Return path -> size and time of the files that a process has open for writing. This may block.

    psutil's `open_files` would also stat those that are only read, and so hang with the data's file system.
    """
    found = {}
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):
                path = os.readlink(entry.path)
                is_file = path.startswith("/") and not path.startswith(("/dev/", "/proc/", "/memfd:"))
                if is_file and entry.stat(follow_symlinks=False).st_mode & 0o200:  # the link shows the mode
                    found[path] = entry.stat().st_size, entry.stat().st_mtime_ns
    return found


def oom_kills() -> int:
    """Return how many processes of this cgroup the kernel has killed for lack of memory; 0 if unknown."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            file = {"": f"{group}/memory.events", "memory": f"/memory{group}/memory.oom_control"}
            path = Path(f"/sys/fs/cgroup{file.get(controllers, '/-')}")
            if path.exists() and (count := re.search(r"^oom_kill ([0-9]+)", path.read_text(), re.MULTILINE)):
                return int(count[1])
    return 0


def die_with(parent: int) -> None:
    """Have the kernel kill this new child when its parent ends."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
