"""Keep the files of the controllers' homes alike, through sealed copies in the database.

A change in any home reaches all. If two homes change one file at once, logs are merged; of any other file
the first change to reach the database wins, and the second is kept as NAME.conflict.
"""

import hashlib
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from gridagent.common.locks import hold_lock
from gridctl.config.ha_settings import ha_folder
from gridctl.home import Home
from gridctl.trust import write_file

if TYPE_CHECKING:
    from gridctl.ha.cluster import Cluster

SYNCED_FILE = "synced.json"
CONFLICT = ".conflict"
_IN_CONFIG = ("fleet.toml", "policy.toml", "notify.toml", "tenants.toml", "finops.toml")
_IN_STATE = ("checkpoints.jsonl", "holder")
_FOLDERS = ("trust", "trust/tokens", "trust/escrow", "questions")
_OWN = ("trust/operator.", "trust/lock", "trust/join.url")
#: Any other file that is missing is restored, so that wiping one host cannot wipe the fleet's keys.
_DELETABLE = ("trust/tokens/", "questions/")

_PULL = "SELECT name, version, sealed FROM gridctl.files WHERE version > %(version)s"
_PUSH = """
WITH next AS (
    UPDATE gridctl.cluster SET files_version = files_version + 1
    WHERE id = %(id)s AND files_version = %(version)s RETURNING files_version)
INSERT INTO gridctl.files
SELECT name, files_version, sealed
FROM next, unnest(%(names)s::text[], %(sealed)b::bytea[]) AS new (name, sealed)
ON CONFLICT (name) DO UPDATE SET version = excluded.version, sealed = excluded.sealed
RETURNING version
"""


class _Synced(msgspec.Struct):
    """The database's files at the last sync."""

    version: int = 0
    digests: dict[str, str] = {}


class SharedFiles:
    """The shared files of one home. Several threads and processes may sync them."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._synced_file = ha_folder(home) / SYNCED_FILE
        self._digests: dict[str, tuple[tuple[int, ...], str]] = {}  #: name -> its stat and its digest
        self.version = -1  #: the database's at the last sync

    def sync(self, cluster: "Cluster") -> list[str]:
        """Pull and push changes; return the files whose local change lost. Raises `NoDatabase`, `OSError`."""
        with hold_lock(self._home.trust / "lock", wait=True):  # the CA's, so that its files fit each other
            synced, lost = self._load(), []
            while True:
                if (version := cluster.state().files_version) < synced.version:
                    raise cluster.unusable("its files are older than this controller's")
                local = self._scan()
                missing = any(not name.startswith(_DELETABLE) for name in synced.digests.keys() - local)
                if version > synced.version or missing:
                    lost += self._pull(cluster, synced, 0 if missing else synced.version)
                    if synced.version < version:
                        raise cluster.unusable("files were deleted there")
                    local = self._scan()
                if self._push(cluster, synced, local):
                    self.version = synced.version
                    return lost

    def conflicts(self) -> list[Path]:
        """Return the local changes that lost, until somebody deletes them."""
        names = (*_IN_CONFIG, *self._load().digests)
        return sorted({path for name in names if (path := self._path(name + CONFLICT)).exists()})

    def _pull(self, cluster: "Cluster", synced: _Synced, after: int) -> list[str]:
        lost = []
        for name, version, sealed in cluster.database.repeat(_PULL, {"version": after}):
            theirs = _unpack(cluster.unseal(f"file {name}", sealed))
            ours, base, merged = self._read(name), synced.digests.pop(name, ""), theirs
            if _digest(theirs) == base and (ours is not None or name.startswith(_DELETABLE)):
                merged = ours
            elif ours is not None and ours != theirs and _digest(ours) != base:
                if name.endswith(".jsonl"):
                    merged = merge_logs(theirs or b"", ours)
                else:
                    self._write(name + CONFLICT, ours)
                    lost.append(name)
            if merged != ours:
                self._write(name, merged)
            if theirs is not None:
                synced.digests[name] = _digest(theirs)
            synced.version = max(synced.version, version)
        self._save(synced)
        return lost

    def _push(self, cluster: "Cluster", synced: _Synced, local: dict[str, str]) -> bool:
        """Return False if another home was quicker."""
        changed = {
            name: content
            for name in local.keys() | synced.digests
            if local.get(name) != synced.digests.get(name)
            if (content := self._read(name)) is not None or name.startswith(_DELETABLE)
        }
        if not changed:
            return True
        sealed = [cluster.seal(f"file {name}", _pack(content)) for name, content in changed.items()]
        values = {"id": cluster.id, "version": synced.version, "names": list(changed), "sealed": sealed}
        if not cluster.database.run(_PUSH, values):
            return False
        digests = synced.digests | {name: _digest(content) for name, content in changed.items()}
        synced.version, synced.digests = synced.version + 1, {n: d for n, d in digests.items() if d}
        self._save(synced)
        return True

    def _names(self) -> Iterator[str]:
        yield from (*_IN_CONFIG, *_IN_STATE)
        for folder in _FOLDERS:
            with suppress(FileNotFoundError), os.scandir(self._path(folder)) as entries:
                for name in (f"{folder}/{e.name}" for e in entries if e.is_file() and e.name[0] != "."):
                    if name.isprintable() and not (
                        name.startswith(_OWN) or name.endswith((".part", CONFLICT))
                    ):
                        yield name

    def _scan(self) -> dict[str, str]:
        """Return each file's digest, reading only those that have changed."""
        before, self._digests = self._digests, {}
        for name in self._names():
            with suppress(FileNotFoundError):
                found = self._path(name).stat()
                stamp, known = (found.st_ino, found.st_size, found.st_ctime_ns), before.get(name)
                same = known if known and known[0] == stamp else None
                self._digests[name] = same or (stamp, _digest(self._read(name)))
        return {name: digest for name, (_, digest) in self._digests.items()}

    def _path(self, name: str) -> Path:
        return (self._home.state if name in _IN_STATE else self._home.config) / name

    def _read(self, name: str) -> bytes | None:
        try:
            return self._path(name).read_bytes()
        except FileNotFoundError:
            return None

    def _write(self, name: str, content: bytes | None) -> None:
        path = self._path(name)
        if content is None:
            path.unlink(missing_ok=True)
        else:
            path.parent.mkdir(mode=0o700, exist_ok=True)
            write_file(path, content, 0o600)

    def _load(self) -> _Synced:
        try:
            return msgspec.json.decode(self._synced_file.read_bytes(), type=_Synced)
        except (FileNotFoundError, msgspec.MsgspecError):
            return _Synced()

    def _save(self, synced: _Synced) -> None:
        write_file(self._synced_file, msgspec.json.encode(synced), 0o600)


def merge_logs(theirs: bytes, ours: bytes) -> bytes:
    """Return their lines, then those of ours that they lack."""
    known = set(theirs.splitlines())
    lines = [*theirs.splitlines(), *(line for line in ours.splitlines() if line not in known)]
    return b"".join(line + b"\n" for line in lines)


def _pack(content: bytes | None) -> bytes:
    """A deletion is sealed too: whoever can write the database must not be able to order one."""
    return b"" if content is None else b"+" + content


def _unpack(packed: bytes) -> bytes | None:
    return packed[1:] if packed else None


def _digest(content: bytes | None) -> str:
    return "" if content is None else hashlib.sha256(content).hexdigest()
