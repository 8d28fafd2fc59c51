"""What a store has, and what of it is garbage.

A chunk's name says since which of its writer's checkpoints it was had without a break. So one that is older
than a manifest beside it, and is in none that stays, is in none that is being written either: garbage is
removed without a lock, and from a bucket by any node.
"""

import time
from collections import defaultdict
from collections.abc import Collection

from gridagent import identity
from gridagent.checkpoint import manifest
from gridagent.checkpoint.manifest import Signed
from gridagent.checkpoint.rpc import CheckpointError
from gridagent.checkpoint.stores import FILE
from gridagent.checkpoint.tiers import Places, flaw_of, path_of
from gridagent.checkpoint.writer import COPYING
from gridagent.wire import MEMORY_KEPT, Copy

#: What has waited so long for its manifest was left by a writer that died.
ORPHAN_S = 86_400.0


class Stock:
    """Of one tier, below one folder, as it is now. Raises `OSError`."""

    def __init__(self, places: Places, tier: str, folder: str) -> None:
        self._places, self._tier, self._store = places, tier, places.here(tier)
        self._files = {path: its for path, its in self._store.listed(folder).items() if FILE.fullmatch(path)}
        self._signed: dict[str, Signed] = {}
        self.flaws: dict[str, str] = {}  #: by path: why it is no manifest
        for path in [path for path in self._files if path.endswith(".manifest")]:
            try:
                self._signed[path] = manifest.read(self._store.get(path), path, places.trust)
            except FileNotFoundError:
                del self._files[path]
            except ConnectionError:
                raise
            except (CheckpointError, OSError) as error:
                self.flaws[path] = f"{self._store}/{path}: {error}"

    def copies(self) -> list[Copy]:
        """One for each manifest."""
        node, found = self._places.node, []
        for whole, sha256, signer in self._signed.values():
            flaws = ((c, flaw_of(whole.shard, c, self._tier, node, self._files)) for c in whole.chunks)
            flaw = next((f"chunk {chunk.name[:16]} {flaw}" for chunk, flaw in flaws if flaw), "")
            revoked = identity.is_revoked(signer, self._places.trust)
            found.append(Copy(whole.shard, sha256, self._tier, node, flaw, revoked))
        return found

    def drop(self, checkpoints: Collection[str]) -> int:
        """Removes these, and all garbage. Returns the bytes."""
        named = {path for path, its in self._signed.items() if its.manifest.shard.checkpoint in checkpoints}
        return self._remove(named - set(COPYING if self._tier == "disk" else []))

    def thin(self) -> None:
        """Memory stays bounded whether or not a controller runs."""
        ranks = defaultdict(list)
        for path, its in self._signed.items():
            shard = its.manifest.shard
            ranks[shard.rank].append((shard.epoch, shard.step, path))
        self._remove({path for its in ranks.values() for *_, path in sorted(its)[:-MEMORY_KEPT]})

    def _remove(self, manifests: set[str]) -> int:
        newest: dict[str, int] = {}
        needed = set()
        for path, (whole, *_) in self._signed.items():
            newest[whole.shard.folder] = max(newest.get(whole.shard.folder, 0), whole.shard.number)
            if path not in manifests:
                needed |= {path_of(whole.shard, c, self._tier, self._places.node) for c in whole.chunks}
        # What a damaged manifest has named is not known, and another tier may have a sound one.
        unknown = {_folder(path): _number(path) for path in sorted(self.flaws, key=_number)}
        garbage = [
            path
            for path, its in self._files.items()
            if path not in needed
            and not path.endswith(".manifest")
            and _number(path) > unknown.get(_folder(path), -1)
            and (_number(path) <= newest.get(_folder(path), -1) or time.time() - its.t_unix_s > ORPHAN_S)
        ]
        for paths in filter(None, (sorted(manifests), garbage)):  # no manifest outlives its chunks
            self._store.remove(paths)
        return sum(self._files[path].bytes for path in (*manifests, *garbage))


def _folder(path: str) -> str:
    return path.rpartition("/")[0]


def _number(path: str) -> int:
    found = FILE.fullmatch(path)
    assert found is not None
    return int(found["number"])
