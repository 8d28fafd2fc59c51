"""Find out whether anybody but this rank uses a file to which it appends.

Ranks, on any node, *claim* the files that they write, in the job's folder. Other processes show only on this
node, and only while they have the file open.
"""

import contextlib
import hashlib
import os
import platform
import stat
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

#: Claims a file for a writer whose rows do not follow a rank's steps.
_ANOTHER = "another"
_STANDARD_STREAMS = ("0", "1", "2")


def key_of(path: str) -> str:
    """Return a short name for a real path."""
    return hashlib.sha256(os.fsencode(path)).hexdigest()[:16]


class OtherWriters:
    """No method raises `OSError`.

    Args:
        folder: All ranks of the job share it.
    """

    def __init__(self, folder: Path, rank: int) -> None:
        self._folder = folder
        self._rank = str(rank)

    def introduce(self) -> None:
        """Tell the other ranks that this process claims what it writes. It may then hold their files open."""
        with contextlib.suppress(OSError):
            self._folder.mkdir(exist_ok=True)
            self._note_of(str(os.getpid())).write_text(self._rank)

    def claim(self, path: str, *, for_rank: bool) -> bool:
        """Note for good that this rank writes a file, or that another does. Return whether it could."""
        try:
            (self._folder / key_of(path)).mkdir(exist_ok=True)
            (self._folder / key_of(path) / (self._rank if for_rank else _ANOTHER)).touch()
        except OSError:
            return False
        return True

    def alone_in(self, own_descriptors: Mapping[str, Collection[int]]) -> set[str]:
        """Return the files that have no other user, given each one's descriptors for this rank's rows."""
        alone = {path for path in own_descriptors if self._claimants(path) == [self._rank]}
        for path, pid, descriptor, writes in _holders(set(alone)) if alone else ():
            try:
                if self._is_other(pid, descriptor, writes, own_descriptors[path]):
                    alone.discard(path)
            except OSError:
                alone.discard(path)
        return alone

    def _claimants(self, path: str) -> list[str]:
        try:
            return os.listdir(self._folder / key_of(path))
        except OSError:
            return []

    def _is_other(self, pid: str, descriptor: str, writes: bool, own_descriptors: Collection[int]) -> bool:
        if pid == str(os.getpid()):  # a reader has a place in the file, and a mapping holds a descriptor
            return int(descriptor) not in own_descriptors
        if not writes:
            return False
        if descriptor in _STANDARD_STREAMS:
            return True
        if rank := self._rank_of(pid):
            return rank == self._rank  # its last process may still flush
        # A loader's workers have inherited all of a rank's descriptors.
        parent = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1].decode()
        return not (self._rank_of(parent) and _command_of(pid) == _command_of(parent))

    def _rank_of(self, pid: str) -> str:
        try:
            return self._note_of(pid).read_text()
        except FileNotFoundError:
            return ""

    def _note_of(self, pid: str) -> Path:
        return self._folder / f"process-{platform.node()}-{pid}"


def _holders(paths: set[str]) -> Iterator[tuple[str, str, str, bool]]:
    """Yield each descriptor of these files: its path, its process, its number, and whether it can write."""
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            descriptors = os.listdir(f"/proc/{pid}/fd")
        except OSError:  # it has ended, or is another user's
            continue
        for descriptor in descriptors:
            link = f"/proc/{pid}/fd/{descriptor}"
            with contextlib.suppress(OSError):
                if (path := os.readlink(link)) in paths:
                    yield path, pid, descriptor, bool(os.lstat(link).st_mode & stat.S_IWUSR)


def _command_of(pid: str) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()
