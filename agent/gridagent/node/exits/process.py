"""What Linux tells about a process that is not our child.

Training processes use this file, so it does without psutil.
"""

import contextlib
import fcntl
import functools
import os
import re
import struct
from pathlib import Path

#: Of linux/pidfd.h: the ioctl PIDFD_GET_INFO with the first `struct pidfd_info`, and PIDFD_INFO_EXIT.
_GET_INFO, _INFO_EXIT = 0xC040FF0B, 8
_INFO = struct.Struct("Q52xi")  # mask ... exit_code
#: Indices of fields of /proc/PID/stat, counted from the one after the name.
_STATE, _PARENT, _STARTED, _EXIT_CODE = 0, 1, 19, 49
#: Wrappers, such as a container's runtime and a shell, may stand between a supervisor and its rank.
_ANCESTORS_MAX = 8


def identity(pid: int) -> str:
    """Return what tells a running process from any other that had its pid; "" if it is gone or a zombie."""
    fields = stat_fields(pid)
    if not fields or fields[_STATE] in ("Z", "X"):
        return ""
    with contextlib.suppress(OSError):
        return f"{_boot_id()} {fields[_STARTED]}"
    return fields[_STARTED]


@functools.cache
def _boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def read_proc(pid: int | str, name: str) -> str:
    """Return a small file of /proc/PID. Polls call it so often that `Path` would cost more than the read."""
    descriptor = os.open(f"/proc/{pid}/{name}", os.O_RDONLY)
    try:
        return os.read(descriptor, 4096).decode(errors="replace")
    finally:
        os.close(descriptor)


def state(pid: int) -> str:
    """Return the kernel's letter for the process's state; "X" if it is gone."""
    return (stat_fields(pid) or ["X"])[_STATE]


def has_exited(pid: int) -> bool:
    """Return whether the process is gone, or a zombie."""
    return state(pid) in ("Z", "X")


def lineage(pid: int) -> list[int]:
    """Return the pid and those of its nearest ancestors."""
    pids = [pid]
    while len(pids) <= _ANCESTORS_MAX and (fields := stat_fields(pids[-1])) and int(fields[_PARENT]) > 1:
        pids.append(int(fields[_PARENT]))
    return pids


def executable(pid: int) -> str:
    """Return the path of the program that a process runs; "" if it is gone or another user's."""
    try:
        return os.readlink(f"/proc/{pid}/exe")
    except OSError:
        return ""


def variables(pid: int | str) -> dict[str, str]:
    """Return the environment with which a process has started. Raises `OSError`."""
    items = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    pairs = (os.fsdecode(item).partition("=") for item in items if b"=" in item)
    return {name: value for name, _, value in pairs}


def catches(pid: int | str, number: int, *, or_ignores: bool = False) -> bool:
    """Return whether a process has a handler for a signal; False if it is gone."""
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return False
    masks = re.findall(rb"Sig(?:Cgt%s):\s*([0-9a-f]+)" % (b"|Ign" if or_ignores else b""), status)
    return any(int(mask, 16) >> (number - 1) & 1 for mask in masks)


def open_pidfd(pid: int) -> int | None:
    """Return a descriptor that outlives the process; None where the system has none."""
    try:
        return os.pidfd_open(pid)
    except (OSError, AttributeError):
        return None


def exit_status(pid: int, pidfd: int | None) -> int | None:
    """Return an ended process's status, negative for a signal; None if the kernel does not tell.

    Since Linux 6.15 a pidfd keeps the status. Before, it shows only while the process is a zombie.
    """
    fields = stat_fields(pid)
    if len(fields) > _EXIT_CODE and fields[_STATE] == "Z" and int(fields[_EXIT_CODE]):  # 0 also if hidden
        return os.waitstatus_to_exitcode(int(fields[_EXIT_CODE]))
    if pidfd is not None:
        with contextlib.suppress(OSError):
            mask, status = _INFO.unpack(fcntl.ioctl(pidfd, _GET_INFO, _INFO.pack(_INFO_EXIT, 0)))
            if mask & _INFO_EXIT:
                return os.waitstatus_to_exitcode(status)
    return None


def stat_fields(pid: int | str) -> list[str]:
    """Return the fields of /proc/PID/stat after the name, which may contain ")"; [] if it is gone."""
    try:
        return read_proc(pid, "stat").rpartition(")")[2].split()
    except OSError:
        return []
