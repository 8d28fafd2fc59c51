"""A node's private folders: one on its disk for sockets and spools, and one for snapshots."""

import contextlib
import fcntl
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from gridctl.launch.notices import LaunchFailed

_PREFIX = "gridctl-node-"
#: Unix sockets below the folder must fit into 107 bytes.
_PARENT_CHARS_MAX = 50
_FREE_BYTES_MIN = 128 << 20
_SHM = "/dev/shm"
#: Docker gives a container 64 MB.
_SHM_BYTES_MIN = 1 << 30
#: Sockets and locks are not to be had on these.
_NETWORK_TYPES = ("nfs", "lustre", "gpfs", "ceph", "beegfs", "cifs", "smb", "wekafs", "fuse.")
#: A younger folder may not have been locked yet.
_ABANDONED_AFTER_S = 10.0
#: Removes the folders once this process has ended in any way, and its daemons have had time to end too.
#: First it makes the copy for which `keep_if_killed` has asked. A folder that hangs must not hold it up.
_JANITOR = """trap "" HUP INT QUIT TERM USR1 USR2; read -r line
if [ -L "$1/kept-to" ]; then cp -R "$1/kept-from/." "$1/kept-to/" & sleep 1; fi
rm -rf -- "$@"; sleep 3; exec rm -rf -- "$@"
"""


class Scratch:
    """Raises `LaunchFailed` if the node has no place for them."""

    def __init__(self) -> None:
        self._locks: list[int] = []
        self.disk = self._make([os.environ.get("TMPDIR", ""), "/tmp", "/var/tmp", "/dev/shm"])
        self.memory = self._make([] if _should_spare_shm() else [_SHM], fallback=self.disk)
        self._janitor = subprocess.Popen(
            ["/bin/sh", "-c", _JANITOR, "sh", self.disk, self.memory],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            start_new_session=True,
        )
        self.janitor_pid = self._janitor.pid

    def keep_if_killed(self, source: Path, target: Path) -> None:
        """Have the files of a folder copied to another, should this process be killed. Never raises."""
        with contextlib.suppress(OSError):
            (self.disk / "kept-from").symlink_to(source)
            (self.disk / "kept-to").symlink_to(target.absolute())

    def remove(self) -> None:
        """Remove both folders."""
        for folder in (self.memory, self.disk):
            shutil.rmtree(folder, ignore_errors=True)
        self._janitor.kill()
        self._janitor.communicate()
        while self._locks:
            os.close(self._locks.pop())

    def _make(self, parents: Iterable[str], fallback: Path | None = None) -> Path:
        problems = []
        for parent in filter(None, parents):
            try:
                _remove_abandoned(Path(parent))
                if not fallback and (why := _why_unfit(os.path.abspath(parent))):
                    problems.append(f"{parent} {why}")
                    continue
                folder = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent)).absolute()
                self._locks.append(os.open(folder, os.O_RDONLY))
                fcntl.flock(self._locks[-1], fcntl.LOCK_EX)
            except OSError as error:
                problems.append(f"{parent}: {error.strerror}")
            else:
                return folder
        if fallback:
            return fallback
        raise LaunchFailed(f"this node has no temporary folder ({'; '.join(problems)}): set TMPDIR to one")


def _should_spare_shm() -> bool:
    """Return whether /dev/shm is so small that loaders and NCCL need all of it, and the disk may be used.

    Kubernetes evicts a pod that writes more to its disk than a limit which the pod cannot see.
    """
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        return False
    try:
        return 0 < shutil.disk_usage(_SHM).total < _SHM_BYTES_MIN
    except OSError:
        return True


def _why_unfit(parent: str) -> str:
    if len(os.fsencode(parent)) > _PARENT_CHARS_MAX:
        return "is too long a path for a socket"
    if shutil.disk_usage(parent).free < _FREE_BYTES_MIN:
        return "is full"
    device = os.stat(parent).st_dev
    for line in Path("/proc/self/mountinfo").read_text(errors="replace").splitlines():
        is_here = line.split()[2] == f"{os.major(device)}:{os.minor(device)}"
        if is_here and line.partition(" - ")[2].startswith(_NETWORK_TYPES):
            return "is on a network file system"
    return ""


def _remove_abandoned(parent: Path) -> None:
    """A scheduler that kills all of a job's processes leaves nobody to remove its folders."""
    for folder in parent.glob(f"{_PREFIX}*"):
        with contextlib.suppress(OSError):
            found = folder.lstat()
            if found.st_uid != os.geteuid() or time.time() - found.st_mtime < _ABANDONED_AFTER_S:
                continue
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder)
            finally:
                os.close(descriptor)
