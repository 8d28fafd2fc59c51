"""List a node's supervisors. Each holds a lock on its own file, released when its process ends."""

import contextlib
import fcntl
import os
import secrets
from pathlib import Path
from typing import BinaryIO

import msgspec

from gridagent.wire import Seat, SupervisorStatus


def announce(folder: Path, job: str, seat: Seat) -> BinaryIO:
    """Register this process for as long as the returned file is open. Raises `OSError`."""
    # On the node, a pid of a pod is another process's.
    name, pid = (secrets.token_hex(8), 0) if seat.pod else (str(os.getpid()), os.getpid())
    file = (folder / f"{name}.supervisor").open("wb", buffering=0)
    fcntl.flock(file, fcntl.LOCK_EX)
    file.write(msgspec.json.encode(SupervisorStatus(job=job, pid=pid, seat=seat)))
    return file


def supervisors_in(folder: Path) -> list[SupervisorStatus]:
    """Return the running supervisors, and remove the files of killed ones."""
    found = []
    for path in sorted(folder.glob("*.supervisor")):
        with contextlib.suppress(OSError, msgspec.MsgspecError), path.open("rb") as file:
            status = msgspec.json.decode(file.read(), type=SupervisorStatus)  # written after it was locked
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                path.unlink()
            except BlockingIOError:
                found.append(status)
    return found
