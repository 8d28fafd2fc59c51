"""Stop a copy of a rank's state before it uses up the host's memory: the kernel would kill the job.

Ranks and agents fill memory at the same time and know nothing of each other, so each looks again as it goes.
"""

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

#: What is left to the job: this share of the host's memory, of a cgroup's limit, and of a tmpfs.
RESERVE_SHARE = 0.05
#: Loaders and NCCL need no more than this in /dev/shm, however large it is.
_FOLDER_RESERVE_BYTES_MAX = 8 << 30
#: Less than the first is not worth a look. The second is filled between two looks.
_SMALL_BYTES, STEP_BYTES = 4 << 20, 64 << 20
#: By a cgroup's controllers (version 2, version 1): its folder, limit, usage, and the prefix of its counters.
_CGROUPS = {
    "": ("sys/fs/cgroup", "memory.max", "memory.current", ""),
    "memory": ("sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
}
_ROOT = Path("/")


class MemoryClaim:
    """Memory that is about to be filled. Raises `OSError` as soon as the rest does not fit.

    `file` is the path or descriptor of anything in the tmpfs that is filled, if one is.
    """

    def __init__(self, size_bytes: int, what: str, file: Path | int | None = None) -> None:
        self._left_bytes, self._what, self._file = size_bytes, what, file
        self._check()

    def filled(self, size_bytes: int) -> None:
        """Count bytes that are in memory now."""
        self._left_bytes -= size_bytes
        if self._checked_bytes - self._left_bytes >= STEP_BYTES:
            self._check()

    def _check(self) -> None:
        self._checked_bytes = self._left_bytes
        if self._left_bytes < _SMALL_BYTES:
            return
        for where, room_bytes in _rooms(self._file):
            if room_bytes < self._left_bytes:
                raise OSError(
                    errno.ENOMEM,
                    f"{self._what} needs {self._left_bytes / 1e6:,.0f} MB more memory, and {where} can spare"
                    f" {max(0, room_bytes) / 1e6:,.0f} MB: make room there, or keep fewer copies in memory",
                )


def _rooms(file: Path | int | None) -> Iterator[tuple[str, float]]:
    """Yield each limit that can be read, and the bytes above its reserve."""
    with contextlib.suppress(OSError, KeyError, ValueError):
        kib = _counters(_ROOT / "proc/meminfo")
        yield "the host", 1024 * (kib["MemAvailable:"] - RESERVE_SHARE * kib["MemTotal:"])
    with contextlib.suppress(OSError):
        for line in (_ROOT / "proc/self/cgroup").read_text().splitlines():
            yield from _cgroup_rooms(*line.split(":", 2)[1:])
    if file is not None and (found := os.statvfs(file)).f_blocks:
        reserve_bytes = min(RESERVE_SHARE * found.f_blocks * found.f_frsize, _FOLDER_RESERVE_BYTES_MAX)
        yield "the file system of snapshot_memory", found.f_bavail * found.f_frsize - reserve_bytes


def _cgroup_rooms(controllers: str, name: str) -> Iterator[tuple[str, float]]:
    if controllers not in _CGROUPS:
        return
    top, limit, usage, prefix = _CGROUPS[controllers]
    for group in (own := Path(name.lstrip("/")), *own.parents):  # Slurm limits the job, not its tasks
        folder = _ROOT / top / group
        with contextlib.suppress(OSError, KeyError, ValueError):  # "max" is no number
            limit_bytes, used_bytes = (int((folder / file).read_text()) for file in (limit, usage))
            counters = _counters(folder / "memory.stat")
            cache_bytes = counters[f"{prefix}active_file"] + counters[f"{prefix}inactive_file"]
            yield f"the cgroup {folder}", (1 - RESERVE_SHARE) * limit_bytes - used_bytes + cache_bytes


def _counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}
