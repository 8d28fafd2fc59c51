"""List a node's supervisors. Each holds a lock on its own file, released when its process ends."""

import contextlib
import fcntl
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec

from gridagent.node.users.claims import flaw_in
from gridagent.node.users.untrusted import files_in, open_file, runs_as
from gridagent.wire import Seat, SupervisorStatus

_FILE_BYTES_MAX = 4096
_GUEST_FILES_MAX = 128
#: The suffixes of a supervisor's file, and of that of a task whose spare is starting.
SUPERVISOR, PARKING = ".supervisor", ".parking"


def _pid_namespace() -> str:
    with contextlib.suppress(OSError):
        return str(os.stat("/proc/self/ns/pid").st_ino)
    return ""


def announce(folder: Path, job: str, seat: Seat, suffix: str = SUPERVISOR) -> BinaryIO:
    """Register this process for as long as the returned file is open. Raises `OSError`."""
    file = (folder / f"{secrets.token_hex(8)}@{_pid_namespace()}{suffix}").open("wb", buffering=0)
    fcntl.flock(file, fcntl.LOCK_EX)
    file.write(msgspec.json.encode(SupervisorStatus(job=job, pid=0 if seat.pod else os.getpid(), seat=seat)))
    return file


@contextlib.contextmanager
def announce_parking(folder: Path, job: str) -> Iterator[None]:
    """Tell the agent that a spare of the job is starting, so that a recovery waits for it."""
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):
            folder.mkdir(mode=0o700, exist_ok=True)
            entry = held.enter_context(announce(folder, job, Seat(), PARKING))
            held.callback(Path(entry.name).unlink, missing_ok=True)
        yield


def supervisors_in(folder: Path, uid: int | None = None, suffix: str = SUPERVISOR) -> list[SupervisorStatus]:
    """Return the running supervisors, and remove the files of killed ones.

    Pass `uid` if the folder is that of a guest user.
    """
    found = []
    for path in files_in(folder, uid, suffix)[: None if uid is None else _GUEST_FILES_MAX]:
        with (
            contextlib.suppress(OSError, ValueError, RecursionError, msgspec.MsgspecError),
            open_file(path, uid) as file,
        ):
            # A supervisor locks its file before it writes, so a file that decodes has been locked.
            status = msgspec.json.decode(file.read(_FILE_BYTES_MAX), type=SupervisorStatus)
            if uid is not None and flaw_in(status, uid):
                continue
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                path.unlink()
            except BlockingIOError:
                # The pid belongs to another pid namespace, so here it would name another process.
                if path.stem.partition("@")[2] not in ("", _pid_namespace()):
                    status = msgspec.structs.replace(status, pid=0)
                if not status.pid or runs_as(status.pid, uid):
                    found.append(msgspec.structs.replace(status, uid=uid))
    return found
