"""Tell the files that a process has created from those of the job that it is about to join."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable
from typing import Any

from gridagent.inject.files.script_checkpoints import job_began_ns

#: Compilers and downloads share these between processes, and guard them by themselves.
_CACHE_VARIABLES = (
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
    "TORCH_EXTENSIONS_DIR",
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
)
_CACHE = re.compile(r"/(torchinductor_[^/]*|\.triton|torch_extensions|__pycache__|\.cache/huggingface)/")
#: A lock that stayed would block all who come later, on any node.
_LOCK = re.compile(r"[/.]lock$")
_KERNEL = re.compile(r"/(proc|sys|dev(?!/shm))/")
#: The mode by which `tempfile` makes a folder that no other process knows of.
_PRIVATE_MODE = 0o700
#: The clocks of two file systems differ by less.
_SKEW_S = 3600.0


def path_of(file: Any, dir_fd: int | None = None) -> str:
    """Return the absolute path of a name, which may be relative to an open folder."""
    folder = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    return os.path.abspath(os.path.join(folder, os.fsdecode(file)))


def is_shared(path: str) -> bool:
    """Return whether all processes may change this path: it is a lock, in a known cache, or the kernel's."""
    if _LOCK.search(path) or _CACHE.search(path) or _KERNEL.match(path):
        return True
    caches = (os.environ.get(name) for name in _CACHE_VARIABLES)
    working_folder = os.getcwd() + os.sep
    for cache in (os.path.abspath(cache) + os.sep for cache in caches if cache):
        # With HF_HOME=/scratch/ann, the job's own folder may be inside a cache.
        if path.startswith(cache) and not (
            path.startswith(working_folder) and working_folder.startswith(cache)
        ):
            return True
    return False


def is_regular_or_new(path: str) -> bool:
    """Return whether a write would change or create a file, and not go to a pipe or a device."""
    try:
        return stat.S_ISREG(os.stat(path).st_mode)
    except OSError:
        return True


def are_unpacked(paths: Iterable[str], since_unix_s: float) -> bool:
    """Return whether these files have come here lately with dates from before the job, as from an archive."""
    try:
        files = [found for found in map(os.lstat, paths) if not stat.S_ISDIR(found.st_mode)]
    except OSError:
        return False
    before_unix_s = (job_began_ns() or 0) / 1e9 - _SKEW_S
    return bool(files) and all(one.st_mtime < before_unix_s and one.st_ctime >= since_unix_s for one in files)


class OwnFiles:
    """What one process has created, and what it believes to have removed."""

    def __init__(self) -> None:
        self._created: set[str] = set()
        self._private_folders: set[str] = set()
        self.spared: set[str] = set()  #: the job's paths whose removal was left out

    def add(self, path: str) -> None:
        self._created.add(path)

    def add_folder(self, path: str, mode: int) -> None:
        self._created.add(path)
        if mode == _PRIVATE_MODE:
            self._private_folders.add(path)

    def discard(self, path: str) -> None:
        self._created.discard(path)
        self._private_folders.discard(path)

    def move(self, source: str, target: str) -> None:
        inside = [path for path in self._created if path.startswith(source + os.sep)]
        for path in (source, *inside):
            self._created.discard(path)
            self._created.add(target + path[len(source) :])

    def is_the_jobs(self, path: str) -> bool:
        """Return whether something exists at this path that this process must not change."""
        if path in self._created or not os.path.lexists(path):
            return False
        is_private = any(path.startswith(folder + os.sep) for folder in tuple(self._private_folders))
        return not (is_private or is_shared(path))
