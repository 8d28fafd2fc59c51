"""Keep copies of a rank's state from using up the job's memory: the kernel would kill the job.

The memory is bounded by the host, by each cgroup around the process, and for files by their file system.
Ranks and agents fill it at the same time and know nothing of each other, so each looks again as it goes.
"""

import contextlib
import errno
import functools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

#: What is always left to the job: this share of the host's memory, of a cgroup's limit, and of a tmpfs.
RESERVE_SHARE = 0.05
_FOLDER_RESERVE_BYTES_MAX = 8 << 30
#: A node's slots take at most these shares of its limit, and of what is free at its peak. So do their copies.
SLOTS_LIMIT_SHARE, SLOTS_FREE_SHARE = 0.25, 0.5
#: Besides that, an optional copy leaves its own size free for the script's own save, up to this share.
_MARGIN_SHARE = 0.1
#: In /dev/shm it leaves this share to loaders and NCCL, and on a disk this many times its size to the script.
_SHM_SHARE = 0.5
_DISK_MARGIN_COPIES = 16
_FOLDER_MARGIN_BYTES_MAX = 16 << 30
#: Less than the first is not worth a look. The second is filled between two looks.
SMALL_BYTES, STEP_BYTES = 4 << 20, 64 << 20
_ROOT = Path("/")
_SHM = Path("/dev/shm")


class _CgroupFiles(NamedTuple):
    top: str
    limits: tuple[str, ...]
    usage: str
    peak: str
    counter_prefix: str


_VERSION_2 = _CgroupFiles("sys/fs/cgroup", ("memory.max", "memory.high"), "memory.current", "memory.peak", "")
_VERSION_1 = _CgroupFiles(
    "sys/fs/cgroup/memory",
    ("memory.limit_in_bytes",),
    "memory.usage_in_bytes",
    "memory.max_usage_in_bytes",
    "total_",
)


class Limit(NamedTuple):
    """The host's memory, or a cgroup's limit. The page cache counts as free."""

    where: str
    size_bytes: int
    free_bytes: int
    free_at_peak_bytes: int


class MemoryClaim:
    """Memory that is about to be filled. Raises `OSError` as soon as the rest does not fit.

    Args:
        file: the path or descriptor of anything in the file system that is filled, if one is.
        is_optional: the job can go on without it, as without a snapshot. Then it must leave a margin.
        pid: the process whose cgroups count; by default this one.
    """

    def __init__(
        self,
        size_bytes: int,
        what: str,
        file: Path | int | None = None,
        *,
        is_optional: bool = False,
        pid: int | None = None,
    ) -> None:
        self._left_bytes = size_bytes
        self._optional_bytes = size_bytes if is_optional else 0
        self._what = what
        self._file = file
        self._pid = pid
        self._check()

    def filled(self, size_bytes: int) -> None:
        """Count bytes that are in memory now."""
        self._left_bytes -= size_bytes
        if self._checked_bytes - self._left_bytes >= STEP_BYTES:
            self._check()

    def _check(self) -> None:
        self._checked_bytes = self._left_bytes
        if self._left_bytes >= SMALL_BYTES:
            for room in _memory_rooms(self._optional_bytes, self._pid):
                room.require(self._left_bytes, self._what)
        least_bytes = 1 if self._optional_bytes else SMALL_BYTES  # Docker's /dev/shm has only 64 MB
        if self._file is not None and self._left_bytes >= least_bytes:
            for room in _folder_rooms(self._file, self._optional_bytes):
                room.require(self._left_bytes, self._what)


def check_snapshot_fits(size_bytes: int, folder: Path) -> None:
    """Raise `OSError` unless a snapshot can be copied to the host, and then be stored in `folder`.

    The snapshots that are there count as free, since the new one replaces one of them.
    """
    MemoryClaim(size_bytes, "a snapshot", is_optional=True)
    if not os.path.isdir(folder):  # Slurm and containers can give a job its own /dev/shm
        return
    held_bytes = size_of(folder, "*.snapshot")
    for room in _folder_rooms(folder, size_bytes):
        room._replace(size_bytes=room.size_bytes + held_bytes).require(size_bytes, "a snapshot")


def pressure(held_bytes: int, folder: Path | None = None, pid: int | None = None) -> str:
    """Return where memory is so short that optional copies of this size must be given back; "" if nowhere.

    That is when the job has taken half of their margin. `pid`: look at that process's cgroups.
    """
    rooms = list(_memory_rooms(held_bytes, pid)) if held_bytes >= SMALL_BYTES else []
    if folder is not None and held_bytes:
        rooms += _folder_rooms(folder, held_bytes)
    return next((room.where for room in rooms if room.size_bytes < room.margin_bytes / 2), "")


def limit_and_free_bytes() -> tuple[int, int]:
    """Return this process's lowest limit, and the least that was free at the job's peak; zeros if unknown."""
    found = list(limits())
    limit_bytes = min((limit.size_bytes for limit in found), default=0)
    return limit_bytes, max(0, min((limit.free_at_peak_bytes for limit in found), default=0))


def limits(pid: int | None = None) -> Iterator[Limit]:
    """Yield each limit on a process's memory that can be read. By default, on this one's."""
    with contextlib.suppress(OSError, KeyError, ValueError):
        kib = _counters(_ROOT / "proc/meminfo")
        free_bytes = 1024 * kib["MemAvailable:"]
        yield Limit("the host", 1024 * kib["MemTotal:"], free_bytes, free_bytes)
    with contextlib.suppress(OSError):
        for line in (_ROOT / f"proc/{pid or 'self'}/cgroup").read_text().splitlines():
            _, controllers, name = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                yield from _cgroup_limits(_VERSION_1 if controllers else _VERSION_2, name)


def size_of(folder: Path, pattern: str) -> int:
    """Return the size in bytes of the matching files. They may be deleted meanwhile."""
    size_bytes = 0
    for path in folder.glob(pattern):
        with contextlib.suppress(OSError):
            size_bytes += path.stat().st_size
    return size_bytes


class _Room(NamedTuple):
    where: str
    size_bytes: float  #: free, above the reserve
    margin_bytes: float  #: of that, what an optional copy must leave

    def require(self, size_bytes: int, what: str) -> None:
        if (spare_bytes := self.size_bytes - self.margin_bytes) < size_bytes:
            raise OSError(
                errno.ENOMEM,
                f"{what} needs {size_bytes / 1e6:,.0f} MB more memory, and {self.where} can spare"
                f" {max(0, spare_bytes) / 1e6:,.0f} MB: make room there, or keep fewer copies in memory",
            )


def _memory_rooms(optional_bytes: int, pid: int | None = None) -> Iterator[_Room]:
    for limit in limits(pid):
        margin_bytes = min(optional_bytes, _MARGIN_SHARE * limit.size_bytes)
        yield _Room(limit.where, limit.free_bytes - RESERVE_SHARE * limit.size_bytes, margin_bytes)


def _folder_rooms(file: Path | int, optional_bytes: int) -> Iterator[_Room]:
    found = os.statvfs(file)
    if not (size_bytes := found.f_blocks * found.f_frsize):
        return
    reserve_bytes = min(RESERVE_SHARE * size_bytes, _FOLDER_RESERVE_BYTES_MAX)
    margin_bytes = min(_SHM_SHARE * size_bytes - reserve_bytes, _FOLDER_MARGIN_BYTES_MAX)
    device = os.stat(file).st_dev
    if not (optional_bytes and os.path.isdir(_SHM) and device == _SHM.stat().st_dev):
        copies = 0 if _is_tmpfs(device) else _DISK_MARGIN_COPIES  # another tmpfs was made for snapshots
        margin_bytes = min(margin_bytes, copies * optional_bytes)
    free_bytes = found.f_bavail * found.f_frsize
    yield _Room("the file system of snapshot_memory", free_bytes - reserve_bytes, margin_bytes)


@functools.cache
def _is_tmpfs(device: int) -> bool:
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
            if line.split()[2] == f"{os.major(device)}:{os.minor(device)}":
                return line.partition(" - ")[2].startswith("tmpfs ")
    return False


def _cgroup_limits(files: _CgroupFiles, name: str) -> Iterator[Limit]:
    own = Path(name.lstrip("/"))
    for group in (own, *own.parents):  # Slurm limits the job, not its tasks
        folder = _ROOT / files.top / group
        sizes = [size for file in files.limits if (size := _number(folder / file))]
        if not sizes:
            continue
        with contextlib.suppress(OSError, KeyError, ValueError):
            size_bytes = min(sizes)
            counters = _counters(folder / "memory.stat")
            cache_bytes = sum(counters[f"{files.counter_prefix}{age}_file"] for age in ("active", "inactive"))
            used_bytes = int((folder / files.usage).read_text()) - cache_bytes
            # The kernel's peak includes the page cache. One at the limit says only that the job reads files.
            peak_bytes = _number(folder / files.peak)
            is_telling = peak_bytes < (1 - RESERVE_SHARE) * size_bytes
            most_bytes = max(used_bytes, peak_bytes - cache_bytes) if is_telling else used_bytes
            yield Limit(f"the cgroup {folder}", size_bytes, size_bytes - used_bytes, size_bytes - most_bytes)


def _number(path: Path) -> int:
    """Return 0 for a missing file, and for no limit: "max", or in version 1 nearly 2 ** 63."""
    try:
        number = int(path.read_text())
    except (OSError, ValueError):
        return 0
    return number if number < 1 << 62 else 0


def _counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}
