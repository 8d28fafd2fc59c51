"""List a node's supervisors. Each holds a lock on its own file, released when its process ends."""

import contextlib
import fcntl
import os
import secrets
from pathlib import Path
from typing import BinaryIO

import msgspec

from gridagent.users.claims import flaw_in
from gridagent.users.untrusted import files_in, open_file, runs_as
from gridagent.wire import Seat, SupervisorStatus

_FILE_BYTES_MAX, _GUEST_FILES_MAX = 4096, 128


def announce(folder: Path, job: str, seat: Seat) -> BinaryIO:
    """Register this process for as long as the returned file is open. Raises `OSError`."""
    # On the node, a pid of a pod is another process's.
    name, pid = (secrets.token_hex(8), 0) if seat.pod else (str(os.getpid()), os.getpid())
    file = (folder / f"{name}.supervisor").open("wb", buffering=0)
    fcntl.flock(file, fcntl.LOCK_EX)
    file.write(msgspec.json.encode(SupervisorStatus(job=job, pid=pid, seat=seat)))
    return file


def supervisors_in(folder: Path, uid: int | None = None) -> list[SupervisorStatus]:
    """Return the running supervisors, and remove the files of killed ones. `uid`: the folder is a guest's."""
    found = []
    for path in files_in(folder, uid, ".supervisor")[: None if uid is None else _GUEST_FILES_MAX]:
        with (
            contextlib.suppress(OSError, ValueError, RecursionError, msgspec.MsgspecError),
            open_file(path, uid) as file,
        ):
            # It is written after it was locked.
            status = msgspec.json.decode(file.read(_FILE_BYTES_MAX), type=SupervisorStatus)
            if uid is not None and flaw_in(status, uid):
                continue
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                path.unlink()
            except BlockingIOError:
                if not status.pid or runs_as(status.pid, uid):
                    found.append(msgspec.structs.replace(status, uid=uid))
    return found
