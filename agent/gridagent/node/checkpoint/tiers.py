"""Tiers: stores that hold chunks whole or as k+m erasure-coded fragments, each encrypted separately."""

import functools
import hashlib
import os
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gridagent.common.home import AgentConfig, Home
from gridagent.common.lanes.client import PeerClient
from gridagent.common.lanes.pacing import Flow, Pacer
from gridagent.common.lanes.routes import Routes
from gridagent.node.checkpoint.keys import OVERHEAD_BYTES, Bytes
from gridagent.node.checkpoint.stores import (
    Bucket,
    FileInfo,
    Folder,
    OwnFolder,
    PeerStore,
    SharedFolder,
    Store,
)
from gridagent.wire import Chunk, Holder, Schedule, Shard
from gridagent.wire.lanes import Lane

_coder_lock = threading.Lock()


class TierStores:
    """The stores that a node can reach."""

    def __init__(self, home: Home, config: AgentConfig) -> None:
        self.node, self.trust, self._config = config.node, home.trust, config
        self.routes = Routes("checkpoints", config.all_addresses)
        self.pacer = Pacer(enabled=config.checkpoint_pacing)
        home_id = hashlib.sha256(os.fsencode(home.root.absolute())).hexdigest()[:12]
        disk = Path(config.snapshot_disk or home.root)
        self.own = {
            "disk": OwnFolder(disk / "checkpoints"),
            "memory": OwnFolder(
                Path(config.snapshot_memory) / f"gridagent-{home_id}-checkpoints", in_memory=True
            ),
            "erasure": OwnFolder(disk / "fragments"),
        }
        if config.checkpoint_buddy:
            self.own["memory"] = OwnFolder(Path(config.checkpoint_buddy))
        #: Not among `own`, which the daemon reads in its event loop: a file server may hang.
        self.shared = SharedFolder(Path(config.checkpoint_shared)) if config.checkpoint_shared else None
        #: Where this node writes its ranks' checkpoints.
        self.first: Folder = self.shared or self.own["disk"]

    def direct_store(self, tier: str) -> Folder | Bucket:
        """Return the tier's store that needs no other agent. Raises `OSError`."""
        if tier == "object":
            return Bucket(self._config.checkpoint_object, self._config.checkpoint_timeout_s)
        if tier != "shared":
            return self.own[tier]
        if self.shared is None:
            raise OSError("this node has no shared folder: set checkpoint_shared in agent.toml")
        return self.shared

    def holder_store(self, tier: str, holder: Holder, flow: Flow) -> Store:
        """Return a holder's store for a tier. Raises `OSError`."""
        if tier == "object" or holder.node == self.node:
            return self.direct_store(tier)
        client = PeerClient(self.routes, holder, self.trust, self._config.checkpoint_timeout_s, flow)
        return PeerStore(holder.node, tier, client)


class StoresInLane:
    """The `Places` of a reader, all reached in one lane."""

    def __init__(self, stores: TierStores, lane: Lane) -> None:
        self.trust, self._stores, self._flow = stores.trust, stores, Flow(lane)

    def holder_store(self, tier: str, holder: Holder) -> Store:
        return self._stores.holder_store(tier, holder, self._flow)


def chunk_path(shard: Shard, chunk: Chunk, tier: str, holder: str) -> str:
    """Return the path of this holder's copy or fragment of a chunk. Its encryption is bound to this path."""
    stripe = [member.node for member in shard.order.stripe] if tier == "erasure" else []
    folder = shard.frozen_folder if chunk.key else shard.folder
    return f"{folder}/{chunk.name}" + (f".{stripe.index(holder)}" if holder in stripe else "")


def chunk_defect(shard: Shard, chunk: Chunk, tier: str, holder: str, files: Mapping[str, FileInfo]) -> str:
    """Return what a listing shows to be wrong with a chunk, or ""."""
    found = files.get(chunk_path(shard, chunk, tier, holder))
    if found is None:
        return "is missing"
    size = found.bytes - OVERHEAD_BYTES
    fits = size * shard.order.schedule.data >= chunk.bytes if tier == "erasure" else size == chunk.bytes
    return "" if fits else f"has the wrong size, {found.bytes} bytes"


def coder(schedule: Schedule) -> Any:
    """Return a Cauchy Reed-Solomon coder: any k fragments restore a chunk. Raises `OSError`."""
    with _coder_lock:
        return _coder(schedule.data, schedule.parity)


@functools.cache
def _coder(data: int, parity: int) -> Any:
    try:
        from pyeclib.ec_iface import ECDriver
    except ImportError as error:
        raise OSError("erasure coding needs `pip install './agent[checkpoints]'` in a clone") from error
    return ECDriver(k=data, m=parity, ec_type="isa_l_rs_cauchy")


def split_for_tier(plain: bytes, tier: str, schedule: Schedule) -> list[Bytes]:
    """Return the piece for each holder of a tier, in their order."""
    return list(coder(schedule).encode(plain)) if tier == "erasure" else [plain]
