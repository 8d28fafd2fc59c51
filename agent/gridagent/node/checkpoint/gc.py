"""List a store's checkpoints and collect its garbage.

A chunk's name holds the number of the checkpoint since which its writer has used it continuously. So a chunk
that is older than a manifest in its folder, and is in no retained manifest, cannot be part of a checkpoint in
progress either. Garbage can thus be removed without a lock, and from a common tier by any node.
A frozen chunk is shared by all writers of a series, and goes with the last manifest that has it.
"""

import time
from collections import defaultdict
from collections.abc import Collection

from gridagent.common import identity
from gridagent.node.checkpoint import manifest
from gridagent.node.checkpoint.manifest import Signed
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.stores import FILE, SharedFolder
from gridagent.node.checkpoint.tiers import TierStores, chunk_defect, chunk_path
from gridagent.node.checkpoint.writer import COPY_MARK, COPYING
from gridagent.wire import MEMORY_KEPT, Copy
from gridagent.wire.checkpoint import FROZEN_KEY

#: A chunk that has no manifest after this long was left by a writer that died.
ORPHAN_S = 86_400.0


class Inventory:
    """The current files of one tier below one folder. Raises `OSError`."""

    def __init__(self, places: TierStores, tier: str, folder: str) -> None:
        self._places, self._tier, self._store = places, tier, places.direct_store(tier)
        self._files = {
            path: entry for path, entry in self._store.listed(folder).items() if FILE.fullmatch(path)
        }
        #: Of copies that are running. A dead writer's become garbage.
        self._marks = {path for path in self._files if COPY_MARK in _name(path) and not self._is_old(path)}
        self._signed: dict[str, Signed] = {}
        self.invalid_manifests: dict[str, str] = {}  #: path -> why the manifest is invalid
        for path in [path for path in self._files if path.endswith(".manifest")]:
            try:
                self._signed[path] = manifest.read(self._store.get(path), path, places.trust)
            except FileNotFoundError:
                del self._files[path]
            except ConnectionError:
                raise
            except (CheckpointError, OSError) as error:
                self.invalid_manifests[path] = f"{self._store}/{path}: {error}"

    def copies(self) -> list[Copy]:
        """Return a `Copy` for each valid manifest."""
        node, found = self._places.node, []
        for content, sha256, signer in self._signed.values():
            flaws = (
                (c, chunk_defect(content.shard, c, self._tier, node, self._files)) for c in content.chunks
            )
            flaw = next((f"chunk {chunk.name[:16]} {flaw}" for chunk, flaw in flaws if flaw), "")
            revoked = identity.is_revoked(signer, self._places.trust)
            found.append(Copy(content.shard, sha256, self._tier, node, flaw, revoked))
        return found

    def drop(self, checkpoints: Collection[str]) -> int:
        """Remove these checkpoints and all garbage. Return the bytes freed."""
        named = {
            path for path, signed in self._signed.items() if signed.manifest.shard.checkpoint in checkpoints
        }
        marked = [mark.rpartition(COPY_MARK)[0] for mark in self._marks]
        return self._remove(named - set(COPYING if self._tier == "disk" else marked))

    def prune(self) -> None:
        """Keep each rank's newest `MEMORY_KEPT` checkpoints, to bound memory even without a controller."""
        ranks = defaultdict(list)
        for path, signed in self._signed.items():
            shard = signed.manifest.shard
            ranks[shard.rank].append((shard.epoch, shard.step, path))
        self._remove({path for entries in ranks.values() for *_, path in sorted(entries)[:-MEMORY_KEPT]})

    def _remove(self, manifests: set[str]) -> int:
        newest: dict[str, int] = {}
        needed = set(self._marks)
        released: set[str] = set()
        for path, (content, *_) in self._signed.items():
            newest[content.shard.folder] = max(newest.get(content.shard.folder, 0), content.shard.number)
            chunks = (chunk_path(content.shard, c, self._tier, self._places.node) for c in content.chunks)
            (released if path in manifests else needed).update(chunks)
        # A damaged manifest's chunks are unknown, and another tier may have an intact copy of it.
        unknown = {_folder(path): _number(path) for path in sorted(self.invalid_manifests, key=_number)}
        doubtful = set(map(_series, self.invalid_manifests))
        needed |= {p for p in self._files if _name(_folder(p)) == FROZEN_KEY and _series(p) in doubtful}
        garbage = [
            path
            for path in self._files
            if path not in needed
            and not path.endswith(".manifest")
            and _number(path) > unknown.get(_folder(path), -1)
            and (path in released or _number(path) <= newest.get(_folder(path), -1) or self._is_old(path))
        ]
        for paths in filter(None, (sorted(manifests), garbage)):  # no manifest outlives its chunks
            self._store.remove(paths)
        if isinstance(self._store, SharedFolder):
            self._store.remove_empty(self._succeeded(manifests))
        return sum(self._files[path].bytes for path in (*manifests, *garbage))

    def _succeeded(self, manifests: set[str]) -> set[str]:
        """Return the folders of these manifests whose ranks have since saved in another folder.

        Each process of a rank has its own, and every listing would have to open those of all restarts.
        """
        shards = sorted((signed.manifest.shard for signed in self._signed.values()), key=lambda s: s.t_unix_s)
        in_use = {(shard.job, shard.rank): shard.folder for shard in shards}
        return set(map(_folder, manifests)) - set(in_use.values())

    def _is_old(self, path: str) -> bool:
        return time.time() - self._files[path].t_unix_s > ORPHAN_S


def _name(path: str) -> str:
    return path.rpartition("/")[2]


def _folder(path: str) -> str:
    return path.rpartition("/")[0]


def _series(path: str) -> str:
    return path.rsplit("/", 3)[0]


def _number(path: str) -> int:
    found = FILE.fullmatch(path)
    assert found is not None
    return int(found["number"])
