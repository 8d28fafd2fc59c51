"""Snapshots of ranks as this node keeps them: in memory (a tmpfs), on its disk, in a store that all mount.

`TIER/SERIES/RANK-EPOCH-STEP.snapshot` appears whole or not at all. The agent never looks inside; whoever
loads one checks its digests. In memory there are also `RANK.draft`, which a rank writes, `RANK.wanted`, which
it is to load, and `senders`: the nodes whose snapshots are taken in.
"""

import contextlib
import hashlib
import os
import re
import shutil
import stat
import tempfile
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import BinaryIO

from gridagent.errors import OpFailed
from gridagent.folder import sync_folder
from gridagent.home import AgentConfig, Home
from gridagent.identity import write_file
from gridagent.wire import Snapshot

#: The newest may be on its way to others yet.
MEMORY_KEPT = 2
#: A series that no rank here writes, and that nothing has come to for so long, is over.
_FORGOTTEN_S = {"memory": 3600.0, "disk": 7 * 86400.0}
_FILE = re.compile(r"([0-9]{1,9})-([0-9]{1,9})-([0-9]{1,18})\.snapshot")
_SERIES = re.compile(r"[0-9a-f]{8,32}")


class SnapshotStore:
    """Methods raise `OSError`; those that may touch the remote store belong into a thread."""

    def __init__(self, home: Home, config: AgentConfig) -> None:
        own = hashlib.sha256(os.fsencode(home.root.absolute())).hexdigest()[:12]
        self.roots = {
            "memory": Path(config.snapshot_memory) / f"gridagent-{own}",
            "disk": Path(config.snapshot_disk or home.root) / "snapshots",
            **({"remote": Path(config.snapshot_remote)} if config.snapshot_remote else {}),
        }
        #: Those of which something may be on this node.
        self.series = {path.name for tier in _FORGOTTEN_S for path in self._folders(tier)}
        for part in self.roots["memory"].glob("*/*.part"):  # of an agent that was killed
            with contextlib.suppress(OSError):
                part.unlink()

    def folder(self, tier: str, series: str) -> Path:
        """Made if need be. Raises `OpFailed` for a tier that this node has not, or not for itself."""
        root = self.roots.get(tier)
        if root is None:
            raise OpFailed(f"this node has no {tier!a} store: snapshot_remote of agent.toml names one")
        if tier != "remote":  # which is not made: where it is not mounted it would be this node's disk
            root.mkdir(mode=0o700, exist_ok=True)
            if (its := root.lstat()).st_uid != os.getuid() or not stat.S_ISDIR(its.st_mode):
                raise OpFailed(f"{root} is somebody else's: remove it")
        (root / series).mkdir(mode=0o700, exist_ok=True)
        self.series.add(series)
        return (root / series).absolute()

    def path(self, snapshot: Snapshot, *, wanted: bool = False) -> Path:
        """Where it lies in its tier; `wanted`: where its rank looks for it."""
        if wanted:
            return self.folder("memory", snapshot.series) / f"{snapshot.rank}.wanted"
        name = f"{snapshot.rank}-{snapshot.epoch}-{snapshot.step}.snapshot"
        return self.folder(snapshot.tier, snapshot.series) / name

    def listed(self, tier: str, series: str) -> list[Snapshot]:
        """The oldest first."""
        found = []
        for path in (self.roots[tier] / series).glob("*.snapshot"):
            if match := _FILE.fullmatch(path.name):
                rank, epoch, step = map(int, match.groups())
                with contextlib.suppress(FileNotFoundError):
                    found.append(Snapshot(series, rank, epoch, step, tier, path.stat().st_size))
        return sorted(found, key=lambda its: (its.epoch, its.step))

    def thin(self, newest: Snapshot, keep: int) -> None:
        """Leaves so many of its rank in its tier."""
        for old in [its for its in self.listed(newest.tier, newest.series) if its.rank == newest.rank][
            :-keep
        ]:
            self.path(old).unlink(missing_ok=True)

    def expect(self, series: str, senders: Collection[str]) -> None:
        """These nodes may send snapshots of the series from now on, and no others."""
        write_file(self.folder("memory", series) / "senders", "\n".join(senders).encode(), 0o600)

    def senders(self, series: str) -> list[str]:
        """See `expect`."""
        path = self.roots["memory"] / series / "senders"
        return path.read_text().split("\n") if path.exists() else []

    def free(self, series: str) -> None:
        """Gives its memory back."""
        shutil.rmtree(self.roots["memory"] / series, ignore_errors=True)

    def sweep(self, written: Collection[str]) -> None:
        """Removes series that are over from memory and disk. `written`: those of ranks that live here."""
        left = set()
        for tier, age_s in _FORGOTTEN_S.items():
            for folder in self._folders(tier):
                if folder.name not in written and time.time() - folder.stat().st_mtime > age_s:
                    shutil.rmtree(folder, ignore_errors=True)
                else:
                    left.add(folder.name)
        self.series = left

    def _folders(self, tier: str) -> list[Path]:
        return [path for path in self.roots[tier].glob("*") if _SERIES.fullmatch(path.name)]


@contextlib.contextmanager
def writing(path: Path) -> Iterator[BinaryIO]:
    """A file that is `path` once all went well, durably, and nothing otherwise."""
    descriptor, draft = tempfile.mkstemp(".part", dir=path.parent)
    try:
        with open(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        os.replace(draft, path)
        sync_folder(path.parent)
    finally:
        Path(draft).unlink(missing_ok=True)
