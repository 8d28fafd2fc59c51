"""Become a user's process: in the cgroups of a pool's process, within its limits, with the user's rights.

The agent runs this module with a `Start` on stdin, since secrets must not be on a command line, and nothing
of the user's may take effect before the rights are dropped.
"""

import contextlib
import os
import resource
import sys
from pathlib import Path

import msgspec

from gridagent.wire.loans import Surroundings
from gridagent.wire.owner import Owner

_CGROUPS = Path("/sys/fs/cgroup")


class Start(msgspec.Struct, frozen=True):
    """`owner` is None for the agent's own user."""

    args: list[str]
    surroundings: Surroundings
    owner: Owner | None
    beside_pid: int
    limits_max: dict[int, int]


def capped(wanted: int, most: int) -> int:
    """Return the lower of two limits."""
    return min((limit for limit in (wanted, most) if limit != resource.RLIM_INFINITY), default=wanted)


def _join_cgroups(pid: int) -> None:
    """Slurm confines a job to its devices, accounts for it and ends it by its cgroups."""
    theirs = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    for line in set(theirs).difference(Path("/proc/self/cgroup").read_text().splitlines()):
        _, controllers, path = line.split(":", 2)
        hybrid = "unified" * (_CGROUPS / "unified").is_dir()
        folder = _CGROUPS / (controllers.removeprefix("name=") or hybrid) / path.lstrip("/")
        try:
            (folder / "cgroup.procs").write_text(str(os.getpid()))
        except OSError as error:
            print(f"gridagent: this spare stays outside the pool's cgroup {folder}: {error}", file=sys.stderr)


def _main() -> None:
    start = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Start)
    job = start.surroundings
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    _join_cgroups(start.beside_pid)
    for number, most in start.limits_max.items():
        soft, hard = job.limits.get(number, (most, most))
        for ceiling in (most, resource.getrlimit(number)[1]):  # the agent may not be allowed to raise its own
            with contextlib.suppress(ValueError, OSError):
                limit = capped(capped(hard, most), ceiling)
                resource.setrlimit(number, (capped(soft, limit), limit))
                break
    if owner := start.owner:
        os.setgroups([owner.gid, *owner.groups])
        os.setgid(owner.gid)
        os.setuid(owner.uid)
    os.umask(job.umask & 0o777)
    with contextlib.suppress(OSError):
        os.chdir(job.cwd)
    try:
        os.execve(job.python, [job.python, *start.args], job.environment)
    except OSError as error:
        sys.exit(f"cannot run the job's {job.python} on this node: {error.strerror}")


if __name__ == "__main__":
    _main()
