"""Watch the free space of the agent's home, and keep its reserve filled."""

import asyncio
import contextlib
import os
import time
from pathlib import Path

from gridagent.common.host import reserve
from gridagent.wire import DiskStatus

INTERVAL_S = 2.0
#: A disk is low below this much free space or these many inodes, or below `LOW_SHARE` if that is less.
LOW_BYTES, LOW_INODES, LOW_SHARE = 1 << 30, 10_000, 0.1
#: It stays low until it has this many times as much, so that a disk at the limit warns once.
_RECOVERED = 1.5
_MIB = 1 << 20


class DiskWatch:
    """`status` is None while the file system cannot be queried."""

    def __init__(self, home: Path) -> None:
        self._home = home.absolute()
        self.status: DiskStatus | None = None
        self._poll()

    async def run(self) -> None:
        """Keep `status` current until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            await asyncio.to_thread(self._poll)

    def _poll(self) -> None:
        reserve_bytes, status = reserve.fill(self._home), None
        with contextlib.suppress(OSError):
            status = assess(self._home, os.statvfs(self._home), reserve_bytes, self.status, time.time())
        self.status = status


def assess(
    home: Path, space: os.statvfs_result, reserve_bytes: int, before: DiskStatus | None, now_unix_s: float
) -> DiskStatus:
    """Judge a file system's free space. One that reports no size or no inodes has no such limit."""
    free_bytes, total_bytes = space.f_bavail * space.f_frsize, space.f_blocks * space.f_frsize
    since_unix_s = before.since_unix_s if before else 0.0
    margin = _RECOVERED if since_unix_s else 1.0
    few_bytes = free_bytes < margin * min(LOW_BYTES, LOW_SHARE * total_bytes)
    few_inodes = space.f_favail < margin * min(LOW_INODES, LOW_SHARE * space.f_files)
    state = "full" if reserve.is_full(space) else "low" if few_bytes or few_inodes else "ok"
    if state == "ok":
        return DiskStatus(free_bytes=free_bytes, total_bytes=total_bytes, reserve_bytes=reserve_bytes)
    left = f"{space.f_favail} inodes" if few_inodes else f"{free_bytes / _MIB:.1f} MiB"
    kept = f"{reserve_bytes / _MIB:.1f} MiB are" if reserve_bytes else "nothing is"
    return DiskStatus(
        free_bytes=free_bytes,
        total_bytes=total_bytes,
        reserve_bytes=reserve_bytes,
        state=state,
        warning=f"the agent's disk is {'full' if state == 'full' else 'nearly full'} ({left} free): free"
        f" space on the file system of {home}; {kept} in reserve for recoveries",
        since_unix_s=since_unix_s or now_unix_s,
    )
