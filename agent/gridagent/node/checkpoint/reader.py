"""Read a checkpoint whose keys were released to this node, each chunk from its nearest intact copy."""

import functools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol, TypeVar

from gridagent.node.checkpoint import keys, manifest
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.checkpoint.tiers import chunk_path, coder
from gridagent.wire import CHECKPOINT_TIERS, Chunk, Holder, Manifest, Release

T = TypeVar("T")
_MISSING = "file not found"
#: Each process that reads holds the manifests, at several times their size.
_MANIFESTS_BYTES_MAX = 2 << 30


class Readable(Protocol):
    """The reading half of a `Store`."""

    def get(self, path: str) -> bytes: ...


class Places(Protocol):
    """Where copies are read from. `trust` has the fleet's `ca.crt`."""

    trust: Path

    def holder_store(self, tier: str, holder: Holder) -> Readable: ...


class Reader:
    """Reads one checkpoint. Raises `CheckpointError`, naming every location that was tried."""

    def __init__(self, places: Places, release: Release, data_keys: list[bytes]) -> None:
        self.terms = release.terms
        self.flaws: dict[str, str] = {}  #: location -> its first fault, even if another copy made up for it
        ranks = release.ranks or range(len(release.shards))
        self._shards = dict(zip(ranks, release.shards, strict=True))
        self._trust, self._keys = places.trust, dict(zip(ranks, data_keys, strict=False))
        self.has_all = not release.ranks
        self._store = functools.cache(places.holder_store)
        self._unresponsive: dict[str, str] = {}  #: unresponsive locations, not tried again
        self._manifests_bytes = 0
        self._manifests = {rank: self._manifest(rank) for rank in ranks}
        self.manifests = list(self._manifests.values())

    def launch(self, rank: int) -> bytes:
        """Return the rank's launch spec as JSON."""
        content = self._manifests[rank]
        return keys.decrypt(self._keys[rank], bytes.fromhex(content.launch), content.shard.path)

    def models(self) -> bytes:
        """Return what the first rank has recorded of its models; nothing in an older checkpoint."""
        rank, content = min(self._manifests.items())
        if not content.models:
            return b""
        return keys.decrypt(self._keys[rank], bytes.fromhex(content.models), f"{content.shard.path} models")

    def chunk(self, rank: int, index: int) -> bytes:
        """Return a decrypted chunk. The caller checks its hash."""
        keys.check_unexpired(self.terms)
        content, tried = self._manifests[rank], list[str]()
        chunk, schedule = content.chunks[index], content.shard.order.schedule
        for tier in CHECKPOINT_TIERS:
            fragments = []
            for piece in self._pieces(rank, chunk, tier, tried):
                if tier != "erasure":
                    return piece
                fragments.append(piece)
                if len(fragments) == schedule.data:
                    return bytes(coder(schedule).decode(fragments))
            if fragments:
                tried.append(f"only {len(fragments)} of {schedule.data} required fragments intact")
        raise CheckpointError(
            f"rank {rank}'s chunk {chunk.name[:16]} ({chunk.part}) is lost: {'; '.join(tried)}"
        )

    def scrub(self) -> None:
        """Read every copy of every chunk, not only the nearest, and record faults in `flaws`."""
        for rank, content in self._manifests.items():
            for chunk in content.chunks:
                keys.check_unexpired(self.terms)
                for tier in CHECKPOINT_TIERS:
                    list(self._pieces(rank, chunk, tier, []))

    def _pieces(self, rank: int, chunk: Chunk, tier: str, tried: list[str]) -> Iterator[bytes]:
        decrypt = functools.partial(keys.decrypt, keys.chunk_key(self._keys[rank], chunk))
        for holder in self._shards[rank].places.get(tier, []):
            path = chunk_path(self._manifests[rank].shard, chunk, tier, holder.node)
            yield from self._read(tier, holder, path, decrypt, tried)

    def _manifest(self, rank: int) -> Manifest:
        wanted, tried = self._shards[rank], list[str]()
        if self._manifests_bytes > _MANIFESTS_BYTES_MAX:
            raise CheckpointError(
                f"the manifests of {len(self._shards)} ranks take over {_MANIFESTS_BYTES_MAX >> 30} GiB, too"
                " much for one process: such a checkpoint can only be restored on the same ranks and mesh"
            )

        def parse(content: bytes, path: str) -> Manifest:
            found, sha256, _ = manifest.read(content, path, self._trust)
            if (sha256, found.shard.checkpoint, found.shard.rank) != (
                wanted.sha256,
                self.terms.checkpoint,
                rank,
            ):
                raise CheckpointError("not the selected manifest")
            self._manifests_bytes += len(content)
            return found

        for tier in CHECKPOINT_TIERS:
            for holder in wanted.places.get(tier, []):
                for found in self._read(tier, holder, wanted.path, parse, tried):
                    return found
        raise CheckpointError(f"rank {rank}'s manifest is lost: {'; '.join(tried)}")

    def _read(
        self, tier: str, holder: Holder, path: str, parse: Callable[[bytes, str], T], tried: list[str]
    ) -> list[T]:
        """Return the file, decoded by `parse`, as a one-item list; [] on failure."""
        common = {"object": "the object store", "shared": f"the shared folder, through {holder.node}"}
        place = common.get(tier, f"{tier} of {holder.node}")
        if not (reason := self._unresponsive.get(place, "")):
            try:
                return [parse(self._store(tier, holder).get(path), path)]
            except FileNotFoundError:
                reason = _MISSING
            except ConnectionError as error:
                reason = self._unresponsive[place] = str(error)
            except (OSError, CheckpointError) as error:
                reason = str(error)
        tried.append(f"{place}: {reason}")
        if (tier, reason) != ("memory", _MISSING):  # newer checkpoints evict it from memory
            self.flaws.setdefault(place, f"{place}: {path}: {reason}")
        return []
