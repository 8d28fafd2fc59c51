"""Simulated machines: the network between them, and their mounts of the job's folder."""

import errno
import os
from pathlib import Path

from gridctl.common import shared_files
from support.simulation.clock import BEGIN_S, CLOCK, Event

#: What a link carries. The first two share the control network, and the ranks may have a faster one.
AGENT, RUNNERS, RANKS = "agent", "runners", "ranks"
IDLE_DELAY_S = 0.002


class Machine:
    """One node."""

    def __init__(self, name: str, volume: "Volume", index: int = 0) -> None:
        self.name = name
        self.index = index  #: its --node-rank
        self.seated_s = float("inf")  #: when it joined the job
        self.left_s = float("inf")  #: when its launcher exited
        self.is_on = True
        self.is_silent = False  #: it has lost its power, so that its peers' connections are not even closed
        self.cuts: list[str] = []  #: what its link does not carry now; once for each fault
        self.delay_s = IDLE_DELAY_S  #: the longest wait for a core
        self.mount = Mount(volume)
        self.snapshots = []  #: in its memory
        self.fetched = []  #: those that a recovery has brought here
        self.agent = None
        self.launcher = None

    def reaches(self, other: "Machine", traffic: str) -> bool:
        return other is self or (other.is_on and traffic not in self.cuts and traffic not in other.cuts)


class Volume:
    """The shared file system."""

    def __init__(self) -> None:
        self.full = 0  #: how many faults keep files from growing
        self.over_quota = 0  #: how many refuse even a write in place


class Mount:
    """One machine's client of the shared file system."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self._stalls = 0
        self._answers = Event()
        self._answers.set()

    @property
    def is_stalled(self) -> bool:
        return bool(self._stalls)

    def stall(self) -> None:
        self._stalls += 1
        self._answers.clear()

    def thaw(self) -> None:
        self._stalls -= 1
        if not self._stalls:
            self._answers.set()

    def read(self) -> None:
        """Wait until the server answers."""
        while self._stalls:
            self._answers.wait()

    def write(self, *, grows: bool) -> None:
        self.read()
        if self._volume.over_quota or (grows and self._volume.full):
            number = errno.EDQUOT if self._volume.over_quota else errno.ENOSPC
            raise OSError(number, os.strerror(number))


def own_mount() -> Mount:
    return CLOCK.process.machine.mount


class MountedFolder:
    """The `shared_files.Folder` of all machines. The files are real, behind the mount of whoever calls."""

    now_unix_s = staticmethod(shared_files.now_unix_s)

    def __init__(self) -> None:
        self._began_s: dict[str, float] = {}  #: by a start's number

    def names(self, folder: Path) -> list[str]:
        own_mount().read()
        return shared_files.names(folder)

    def newest(self, folder: Path) -> int:
        own_mount().read()
        return shared_files.newest(folder)

    def read(self, path: Path, kind):
        own_mount().read()
        return shared_files.read(path, kind)

    def age_s(self, start_file: Path, _folder: Path) -> float:
        """The real clock dates the files. So a start is as old as its first leader's question."""
        return CLOCK.now_s - self._began_s.setdefault(start_file.parent.name, CLOCK.now_s)

    def claim(self, path: Path, record) -> bool:
        own_mount().write(grows=not os.path.exists(path))
        return shared_files.claim(path, record)

    def overwrite(self, path: Path, record) -> None:
        own_mount().write(grows=not os.path.exists(path))
        shared_files.overwrite(path, record)

    def check_room(self, _path: Path, _size_bytes: int) -> None:
        own_mount().write(grows=True)


class Log:
    """What has happened, in order. Two runs of a seed write the same lines."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def note(self, text: str) -> None:
        self.lines.append(f"{CLOCK.now_s - BEGIN_S:8.2f} {CLOCK.process.name}: {text}")


LOG = Log()
