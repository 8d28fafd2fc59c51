"""Find the processes that may train, and read what the kernel tells of them without any right to trace."""

import contextlib
import os
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import psutil

from gridctl.errors import UsageError

_TRAINS = re.compile("libtorch|/jaxlib/|libtensorflow")
_IS_PYTHON = re.compile(r"/(?:lib)?python[0-9.]*t?(?:\.so[0-9.]*)?$", re.MULTILINE)
#: torch gives such names to the threads of a process group.
_OF_GROUP = ("pt_gloo", "gloo_", "pt_nccl")
#: This thread sleeps unless a collective begins or ends.
_RUNS_COLLECTIVES = "pt_gloo_runloop"
_LOADER_WORKER = "pt_data_worker"
_GPU_FILES = ("/dev/nvidia", "/dev/kfd")
#: The variables of a rank and of the job's size, the most specific launcher first.
_PLACES = (
    ("RANK", "WORLD_SIZE"),
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    ("PMI_RANK", "PMI_SIZE"),
    ("SLURM_PROCID", "SLURM_NTASKS"),
)


class Candidate(NamedTuple):
    """A Python that may be a rank, a launcher or a worker."""

    pid: int
    ancestors: list[int]  #: its parent first
    rank: int  #: by its variables, which it may have inherited; -1: it has none
    world_size: int
    meeting: str  #: the address and port at which its job's ranks meet, or ""
    is_in_group: bool
    is_loader_worker: bool
    uses_gpu: bool


class Use(NamedTuple):
    """What a process has used so far."""

    cpu_s: dict[int, float]  #: by thread
    moved_bytes: int  #: read and written
    t_s: float


def candidates(roots: Sequence[int]) -> list[Candidate]:
    """Return the Pythons in these trees, or else the caller's that can train. Raises `UsageError`."""
    parents = {one.pid: one.info for one in psutil.process_iter(["ppid", "uids"])}
    for root in roots:
        if root not in parents:
            raise UsageError(f"there is no process {root} on this machine: find its id with `ps -ef`")
        if not _read(root, "maps") and state_of(root) != "Z":
            raise UsageError(f"process {root} is not yours, or no program: run gridctl as its user")
    found = []
    for pid, info in parents.items():
        ancestors: list[int] = []
        while (
            parent := parents.get(ancestors[-1] if ancestors else pid, {}).get("ppid")
        ) and parent not in ancestors:
            ancestors.append(parent)
        if roots:
            is_wanted = not {pid, *ancestors}.isdisjoint(roots)
        else:
            is_wanted = os.geteuid() == 0 or bool(info["uids"] and info["uids"].real == os.getuid())
        maps = _read(pid, "maps") if is_wanted and os.getpid() not in (pid, *ancestors) else ""
        if _IS_PYTHON.search(maps) and (roots or _TRAINS.search(maps)):
            found.append(_candidate(pid, ancestors, uses_gpu=any(name in maps for name in _GPU_FILES)))
    if roots and not found:
        raise UsageError(f"process {roots[0]} is no Python, and has none below it: name the job's launcher")
    return found


def _candidate(pid: int, ancestors: list[int], *, uses_gpu: bool) -> Candidate:
    variables = dict(entry.partition("=")[::2] for entry in _read(pid, "environ").split("\0"))
    places = ([variables.get(name, "") for name in names] for names in _PLACES)
    rank, size = next((place for place in places if place[0]), ("", ""))
    names = [_read(pid, f"task/{thread}/comm") for thread in _threads(pid)]
    port = variables.get("MASTER_PORT")
    return Candidate(
        pid,
        ancestors,
        int(rank) if re.fullmatch("[0-9]{1,7}", rank) else -1,
        int(size) if re.fullmatch("[0-9]{1,7}", size) else 0,
        f"{variables.get('MASTER_ADDR', '')}:{port}" if port else "",
        is_in_group=any(name.startswith(_OF_GROUP) for name in names),
        is_loader_worker=_read(pid, "comm").strip() == _LOADER_WORKER,
        uses_gpu=uses_gpu,
    )


def descendants(pid: int) -> list[int]:
    """Return all processes below one, also those that are no Pythons."""
    try:
        return [child.pid for child in psutil.Process(pid).children(recursive=True)]
    except psutil.Error:
        return []


def use_of(pid: int) -> Use:
    """Read a process's counters. The scheduler's are exact, and the others count whole ticks."""
    cpu_s = {}
    for thread in _threads(pid):
        if fields := _read(pid, f"task/{thread}/schedstat").split():
            cpu_s[thread] = int(fields[0]) / 1e9
        elif fields := _stat(pid, thread):
            cpu_s[thread] = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    moved_bytes = sum(map(int, re.findall(r"^[rw]char: ([0-9]+)", _read(pid, "io"), re.MULTILINE)))
    return Use(cpu_s, moved_bytes, time.monotonic())


def runs_collectives(pid: int, thread: int) -> bool:
    """Return whether a thread is one of gloo's that only work for collectives."""
    return _read(pid, f"task/{thread}/comm").startswith(_RUNS_COLLECTIVES)


def state_of(pid: int) -> str:
    """Return the kernel's letter; "" if the process is gone."""
    return next(iter(_stat(pid, pid)), "")


def asleep_s(pid: int, thread: int) -> float:
    """Return for how long a thread has not run; 0 if the kernel does not tell."""
    before = os.sched_getaffinity(0)
    with contextlib.suppress(OSError, IndexError):
        # Each CPU has a clock of its own, so ours is read on the CPU on which the thread last ran.
        os.sched_setaffinity(0, {int(_stat(pid, thread)[36])})
        try:
            texts = _read(pid, f"task/{thread}/sched"), _read("thread-self", "sched")
        finally:
            os.sched_setaffinity(0, before)
        then_ms, now_ms = (float(re.findall(r"se\.exec_start\s*:\s*([0-9.]+)", text)[0]) for text in texts)
        return max(0.0, now_ms - then_ms) / 1000
    return 0.0


def source_line(pid: int, file: str, line: int) -> str:
    """Return a line of a script as the process sees it; "" if it cannot be read."""
    path = Path(f"/proc/{pid}/root{file}" if file.startswith("/") else f"/proc/{pid}/cwd/{file}")
    with contextlib.suppress(OSError, IndexError, ValueError):
        if path.is_file():
            return path.read_bytes().splitlines()[line - 1].decode(errors="replace")
    return ""


def _stat(pid: int, thread: int) -> list[str]:
    """Return the fields from the state on."""
    return _read(pid, f"task/{thread}/stat").rpartition(")")[2].split()


def _threads(pid: int) -> list[int]:
    try:
        return list(map(int, os.listdir(f"/proc/{pid}/task")))
    except OSError:
        return []


def _read(pid: int | str, name: str) -> str:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes().decode(errors="replace")
    except OSError:
        return ""
