"""Learn a peer's credentials from the kernel, and use files and start children with them."""

import contextlib
import ctypes
import errno
import functools
import os
import platform
import pwd
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from gridagent.common.log_lines import AGENT_LOG_LEVEL
from gridagent.wire.owner import Owner

_SO_PEERGROUPS = 59
_GROUPS_MAX = 65536
#: The system call changes one thread; the C library's function would change all.
_SYS_SETGROUPS = {"x86_64": 116, "aarch64": 159, "riscv64": 159, "ppc64le": 81, "s390x": 206}
_NOGROUP = 65534
_libc = ctypes.CDLL(None, use_errno=True)


def peer_of(connection: socket.socket) -> tuple[int, Owner]:
    """Return the pid and owner of a Unix socket's other end, as of when it connected. Raises `OSError`."""
    pid, uid, gid = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    groups = (ctypes.c_uint32 * _GROUPS_MAX)()  # Python's getsockopt has room for only 256
    size = ctypes.c_uint32(ctypes.sizeof(groups))
    if _libc.getsockopt(connection.fileno(), socket.SOL_SOCKET, _SO_PEERGROUPS, groups, ctypes.byref(size)):
        if is_guest(only_uid(uid)):
            raise OSError(ctypes.get_errno(), "the kernel does not tell a peer's groups")
        size.value = 0
    return pid, named(uid, gid, groups[: size.value // 4])


def named(uid: int, gid: int, groups: Iterable[int]) -> Owner:
    """Return these credentials with the user's name."""
    try:
        user = _account(uid).pw_name
    except KeyError:
        user = ""
    return Owner(uid, gid, tuple(sorted(set(groups) - {gid})), user, is_guest(only_uid(uid)))


def only_uid(uid: int) -> Owner:
    """Return a user without any group, which suffices for the user's own files."""
    return Owner(uid, _NOGROUP)


def is_guest(owner: Owner | None) -> bool:
    """Return whether this is neither root nor the agent's own user, who both may do all that it can."""
    return owner is not None and owner.uid not in (0, os.geteuid())


def guest_uid(owner: Owner | None) -> int | None:
    """Return a guest's uid; None for anyone else."""
    return owner.uid if owner and is_guest(owner) else None


@contextlib.contextmanager
def as_owner(owner: Owner | None) -> Iterator[None]:
    """Have the kernel check this thread's file operations as a guest's; no change for anyone else.

    Do not await, import or start a thread inside. Raises `PermissionError` unless the agent is root.
    """
    if owner is None or not is_guest(owner):
        yield
        return
    before = _libc.setfsuid(-1), _libc.setfsgid(-1), os.getgroups()
    _set_groups(owner.groups)
    try:
        _libc.setfsgid(owner.gid)
        _libc.setfsuid(owner.uid)
        # Neither reports a failure.
        if (_libc.setfsuid(-1) % 2**32, _libc.setfsgid(-1) % 2**32) != (owner.uid, owner.gid):
            raise PermissionError(errno.EPERM, f"the agent cannot act as {owner}")
        yield
    finally:
        _libc.setfsuid(before[0])
        _libc.setfsgid(before[1])
        _set_groups(before[2])


def child_options(owner: Owner | None) -> dict[str, Any]:
    """Return the arguments of `Popen` that start a child as a guest. `Popen` enters `cwd` as the agent."""
    if owner is None or not is_guest(owner):
        return {}
    return {"user": owner.uid, "group": owner.gid, "extra_groups": [owner.gid, *owner.groups]}


def child_environment(owner: Owner | None) -> dict[str, str]:
    """Return the environment for a child. A guest gets little of the agent's, which may hold credentials."""
    if owner is None or not is_guest(owner):
        return dict(os.environ)
    kept = (
        "PATH",
        "LANG",
        "LD_LIBRARY_PATH",
        "PYTHONPATH",
        "SLURM_CONF",
        "OMP_NUM_THREADS",
        "MKL_NUM_THREADS",
        AGENT_LOG_LEVEL,
    )
    try:
        name, home = _account(owner.uid).pw_name, _account(owner.uid).pw_dir
    except KeyError:
        name, home = str(owner.uid), "/"
    inherited = {key: value for key, value in os.environ.items() if key in kept or key.endswith("_IFNAME")}
    return {**inherited, "USER": name, "LOGNAME": name, "HOME": home}


@functools.lru_cache(maxsize=4096)  # a directory server may be slow
def _account(uid: int) -> pwd.struct_passwd:
    return pwd.getpwuid(uid)


def _set_groups(groups: Sequence[int]) -> None:
    number = _SYS_SETGROUPS.get(platform.machine())
    if number is None or _libc.syscall(number, len(groups), (ctypes.c_uint32 * len(groups))(*groups)):
        raise PermissionError(errno.EPERM, "only an agent that runs as root can act as another user")
