"""Become a user's process: in the cgroups of a pool's process, within its limits, with the user's rights.

The agent runs this module with a `Start` on stdin, since secrets must not be on a command line, and nothing
of the user's may take effect before the rights are dropped.
"""

import contextlib
import errno
import os
import resource
import sys
from pathlib import Path

import msgspec

from gridagent.wire.loans import Surroundings
from gridagent.wire.owner import Owner


class Start(msgspec.Struct, frozen=True):
    """`owner` is None for the agent's own user."""

    command: list[str]
    surroundings: Surroundings
    owner: Owner | None
    beside_pid: int
    limits_max: dict[int, int]


def capped(wanted: int, most: int) -> int:
    """Return the lower of two limits."""
    return min((limit for limit in (wanted, most) if limit != resource.RLIM_INFINITY), default=wanted)


def _join_cgroups(pid: int) -> None:
    """Slurm confines a job to its devices, accounts for it and ends it by its cgroups. Exits if it cannot."""
    theirs = Path(f"/proc/{pid}/cgroup").read_text().splitlines()
    for line in set(theirs).difference(Path("/proc/self/cgroup").read_text().splitlines()):
        _, controllers, path = line.split(":", 2)
        try:
            (cgroup_folder(controllers, path, read_mounts()) / "cgroup.procs").write_text(str(os.getpid()))
        except OSError as error:
            sys.exit(
                f"the loan is refused, since the spare would run outside the pool's cgroup {path} of"
                f" {controllers or 'version 2'} ({error.strerror}). The agent must be able to write to it:"
                " remove ProtectControlGroups from its unit, as `gridctl deploy systemd` does"
            )


def read_mounts() -> list[str]:
    """Return the lines of this process's mount table."""
    return Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()


def cgroup_folder(controllers: str, path: str, mounts: list[str]) -> Path:
    """Return where a cgroup is mounted. A mount may show only a part of the tree. Raises `OSError`."""
    for line in reversed(mounts):  # a later mount may hide an earlier one
        head, _, tail = line.partition(" - ")
        (root, point), (kind, *_, options) = head.split()[3:5], tail.split()
        is_v1 = kind == "cgroup" and set(controllers.split(",")) <= set(options.split(","))
        if (is_v1 if controllers else kind == "cgroup2") and Path(path).is_relative_to(root):
            return Path(point) / Path(path).relative_to(root)
    raise FileNotFoundError(errno.ENOENT, "it is not mounted")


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
        os.execvpe(start.command[0], start.command, job.environment)
    except OSError as error:
        sys.exit(f"cannot run the job's {start.command[0]} on this node: {error.strerror}")


if __name__ == "__main__":
    _main()
