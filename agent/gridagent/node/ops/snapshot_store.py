"""Store ranks' snapshots in memory (a tmpfs), on the node's disk, or in a folder that all nodes mount.

`TIER/SERIES/RANK-EPOCH-STEP.snapshot` appears atomically. The agent never decrypts one; the loader checks its
digests. The memory tier also holds `RANK.draft` (being written by a rank), `RANK.wanted` (to be loaded by a
rank), `senders` (the nodes whose snapshots are accepted) and perhaps `keeps-one` and `slots-buddy`.
A guest can enter no tier: its drafts and wanted snapshots pass through a folder of its own, its shelf.
"""

import contextlib
import hashlib
import os
import re
import shutil
import stat
import time
from collections.abc import Collection
from io import FileIO
from pathlib import Path

from gridagent.common.home import AgentConfig, Home
from gridagent.common.host.memory import size_of
from gridagent.common.identity import write_file
from gridagent.errors import OpFailed
from gridagent.node.checkpoint.shared_parent import is_safe, reclaim
from gridagent.node.ops.slot_store import SlotStore
from gridagent.node.users.rights import is_guest
from gridagent.wire import Snapshot
from gridagent.wire.owner import Owner
from gridagent.wire.protection import SLOT

#: The newest one may still be in transit to other nodes.
MEMORY_KEPT = 2
_KEEPS_ONE, _SLOTS_BUDDY = "keeps-one", "slots-buddy"
#: A series is removed if no local rank writes it and it has received nothing for this long.
_EXPIRY_S = {"memory": 3600.0, "disk": 7 * 86400.0}
_FILE = re.compile(r"([0-9]{1,9})-([0-9]{1,9})-([0-9]{1,18})\.snapshot")
_SERIES = re.compile(r"[0-9a-f]{8,32}")


class SnapshotStore:
    """Methods raise `OSError`. Call those that may touch the remote store in a thread."""

    def __init__(self, home: Home, config: AgentConfig) -> None:
        home_id = hashlib.sha256(os.fsencode(home.root.absolute())).hexdigest()[:12]
        self.roots = {
            "memory": Path(config.snapshot_memory) / f"gridagent-{home_id}",
            "disk": Path(config.snapshot_disk or home.root) / "snapshots",
            **({"remote": Path(config.snapshot_remote)} if config.snapshot_remote else {}),
        }
        self.slots = SlotStore()  #: they go with their series
        self._shelves = Path(f"{self.roots['memory']}-users").absolute()
        #: The series that may have files on this node.
        self.series = {path.name for tier in _EXPIRY_S for path in self._folders(tier)}
        for part in _glob(self.roots["memory"], "*/*.part"):  # left by a killed agent
            with contextlib.suppress(OSError):
                part.unlink()

    def folder(self, tier: str, series: str) -> Path:
        """Return a series' folder, creating it. Raises `OpFailed` if the tier is absent or another user's."""
        root = self.roots.get(tier)
        if root is None:
            raise OpFailed(f"this node has no {tier!a} store: set snapshot_remote in agent.toml")
        if tier == "memory":
            reclaim(root)
        if tier != "remote":  # never created: if it is not mounted, the files would land on the local disk
            _make_own(root)
        (root / series).mkdir(mode=0o700, exist_ok=True)
        self.series.add(series)
        return (root / series).absolute()

    def path(self, snapshot: Snapshot, *, wanted: bool = False) -> Path:
        """Return the snapshot's path in its tier or, with `wanted`, the path that its rank loads from."""
        if wanted:
            return self.folder("memory", snapshot.series) / f"{snapshot.rank}.wanted"
        name = f"{snapshot.rank}-{snapshot.epoch}-{snapshot.step}.snapshot"
        return self.folder(snapshot.tier, snapshot.series) / name

    def shelf(self, series: str, owner: Owner | None) -> Path:
        """Return the folder in which the owner's ranks write and read. A guest's needs `open_shelf`."""
        if owner and is_guest(owner):
            return self._shelves / f"{series}.{owner.uid}"
        return self.folder("memory", series)

    def open_shelf(self, series: str, owner: Owner | None) -> Path:
        """Create and return the owner's shelf. Raises `OpFailed` too."""
        self.folder("memory", series)  # the shelf expires with it
        shelf = self.shelf(series, owner)
        if owner and is_guest(owner):
            reclaim(self._shelves)
            _make_own(self._shelves)
            self._shelves.chmod(0o711)
            shelf.mkdir(mode=0o700, exist_ok=True)
            os.chown(shelf, owner.uid, owner.gid)
        return shelf

    def open_draft(self, taken: Snapshot, owner: Owner | None) -> FileIO:
        """Create the draft of a rank that cannot see its shelf. Raises `OpFailed` too.

        The rank gets no descriptor of the folder: through `..` that would lead out of its container.
        """
        path = self.open_shelf(taken.series, owner) / f"{taken.rank}.draft"
        path.unlink(missing_ok=True)
        file = FileIO(path, "x")  # follows no link
        if owner and is_guest(owner):
            os.fchown(file.fileno(), owner.uid, owner.gid)
        return file

    def open_wanted(self, wanted: Snapshot, owner: Owner | None) -> FileIO:
        """Take a fetched snapshot off the shelf of a rank that cannot see it. Raises `OpFailed` too."""
        if wanted.tier == SLOT:
            return self.slots.wanted.take(wanted, owner)
        path = self.shelf(wanted.series, owner) / f"{wanted.rank}.wanted"
        if not is_safe(path.parents[1]):
            raise OpFailed(f"{path.parents[1]} is not a folder owned by this user: remove it")
        # A guest can put a link or a pipe in its place.
        file = FileIO(path, opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK))
        info = os.fstat(file.fileno())
        if not stat.S_ISREG(info.st_mode) or (owner and is_guest(owner) and info.st_uid != owner.uid):
            file.close()
            raise OpFailed(f"{path} is not a regular file of {owner}")
        path.unlink()
        return file

    def take_draft(self, taken: Snapshot, owner: Owner | None) -> Path:
        """Move a rank's draft into the memory tier, and return its path there. Raises `OpFailed` too."""
        draft, path = self.open_shelf(taken.series, owner) / f"{taken.rank}.draft", self.path(taken)
        if not (owner and is_guest(owner)):
            return draft.replace(path)
        # Checked where the guest can no longer exchange it. A folder cannot replace the empty file.
        (held := path.with_suffix(".part")).touch()
        try:
            info = draft.replace(held).lstat()
            if not stat.S_ISREG(info.st_mode) or (info.st_uid, info.st_nlink) != (owner.uid, 1):
                raise OpFailed(f"{draft} is not a regular file of {owner}")
            if info.st_size > shutil.disk_usage(held).used:
                raise OpFailed(f"{draft} is larger than what was written to it")
            return held.replace(path)
        finally:
            held.unlink(missing_ok=True)

    def hand_over(self, wanted: Snapshot, owner: Owner | None) -> None:
        """Put a fetched snapshot on the owner's shelf."""
        if wanted.tier == SLOT:
            self.slots.wanted.hand_over(wanted, owner)
        elif owner and is_guest(owner) and (path := self.path(wanted, wanted=True)).exists():
            os.chown(path, owner.uid, owner.gid)
            path.replace(self.open_shelf(wanted.series, owner) / path.name)

    def listed(self, tier: str, series: str, ranks: Collection[int] | None = None) -> list[Snapshot]:
        """Return the snapshots of a series in a tier, oldest first: of these ranks, or of all."""
        found: list[Snapshot] = []
        if tier != "remote" and not is_safe(self.roots[tier]):
            return found
        for path in (self.roots[tier] / series).glob("*.snapshot"):
            if (match := _FILE.fullmatch(path.name)) and (ranks is None or int(match[1]) in ranks):
                rank, epoch, step = map(int, match.groups())
                with contextlib.suppress(FileNotFoundError):
                    found.append(Snapshot(series, rank, epoch, step, tier, path.stat().st_size))
        return sorted(found, key=lambda snapshot: (snapshot.epoch, snapshot.step))

    def prune(self, newest: Snapshot, keep: int) -> None:
        """Delete all but the newest `keep` snapshots of this rank in this tier. A large one takes seconds.

        `newest` need not be stored yet. If it is, it stays.
        """
        found = self.listed(newest.tier, newest.series, {newest.rank})
        # Steps that a rollback has undone must not push out the snapshot to which it went back.
        found.sort(key=lambda one: not (one.epoch < newest.epoch and one.step >= newest.step))
        for old in found[: max(0, len(found) - keep)]:
            if (old.epoch, old.step) != (newest.epoch, newest.step):
                self.path(old).unlink(missing_ok=True)

    def make_room_for_copy(self, coming: Snapshot) -> None:
        """Delete what another node's snapshot replaces, before it arrives."""
        keeps_one = (self.folder("memory", coming.series) / _KEEPS_ONE).exists()
        self.prune(coming, 0 if keeps_one else MEMORY_KEPT - 1)

    def set_keeps_one(self, series: str, keeps_one: bool) -> None:
        """Keep one snapshot for each rank of another node, and none while the next arrives; or two."""
        mark = self.folder("memory", series) / _KEEPS_ONE
        if keeps_one:
            mark.touch(mode=0o600)
        else:
            mark.unlink(missing_ok=True)

    def expect(self, series: str, senders: Collection[str]) -> None:
        """Accept snapshots of the series from these nodes only."""
        write_file(self.folder("memory", series) / "senders", "\n".join(senders).encode(), 0o600)

    def senders(self, series: str) -> list[str]:
        """Return the nodes set by `expect`."""
        path = self.roots["memory"] / series / "senders"
        return path.read_text().split("\n") if is_safe(self.roots["memory"]) and path.exists() else []

    def set_slots_buddy(self, series: str, node: str) -> None:
        """Let the series' slots, which are not encrypted, go to this node only; "": to none."""
        write_file(self.folder("memory", series) / _SLOTS_BUDDY, node.encode(), 0o600)

    def slots_buddy(self, series: str) -> str:
        """Return the node set by `set_slots_buddy`."""
        path = self.roots["memory"] / series / _SLOTS_BUDDY
        return path.read_text() if is_safe(self.roots["memory"]) and path.exists() else ""

    def free(self, series: str) -> None:
        """Delete the series from memory."""
        self.slots.free(series)
        for folder in (*_glob(self.roots["memory"], series), *_glob(self._shelves, f"{series}.*")):
            _remove(folder)

    def held_bytes(self) -> int:
        """Return the size of all snapshots in the memory tier."""
        root = self.roots["memory"]
        return size_of(root, "*/*.snapshot") if is_safe(root) else 0

    def give_back(self) -> None:
        """Delete all snapshots from the memory tier. The series go on."""
        for path in _glob(self.roots["memory"], "*/*.snapshot"):
            path.unlink(missing_ok=True)

    def purge(self) -> list[Path]:
        """Delete all series from memory and disk, and return the folders that are still there."""
        self.slots.give_back()
        folders = [*self._folders("memory"), *self._folders("disk"), *_glob(self._shelves, "*")]
        for folder in folders:
            _remove(folder)
        return [folder for folder in folders if os.path.lexists(folder)]

    def sweep(self, written: Collection[str]) -> None:
        """Remove expired series from memory and disk. `written`: the series of live local ranks."""
        left = set()
        for tier, age_s in _EXPIRY_S.items():
            for folder in self._folders(tier):
                if folder.name not in written and time.time() - folder.stat().st_mtime > age_s:
                    if tier == "memory":
                        self.free(folder.name)
                    shutil.rmtree(folder, ignore_errors=True)
                else:
                    left.add(folder.name)
        self.series = left

    def _folders(self, tier: str) -> list[Path]:
        return [path for path in _glob(self.roots[tier], "*") if _SERIES.fullmatch(path.name)]


def _remove(folder: Path) -> None:
    with contextlib.suppress(RecursionError):  # a guest can nest folders at will
        shutil.rmtree(folder, ignore_errors=True)


def _glob(root: Path, pattern: str) -> list[Path]:
    return list(root.glob(pattern)) if is_safe(root) else []


def _make_own(root: Path) -> None:
    root.mkdir(mode=0o700, exist_ok=True)
    if (info := root.lstat()).st_uid != os.getuid() or not stat.S_ISDIR(info.st_mode):
        raise OpFailed(f"{root} is not a folder owned by this user: remove it")
