"""Checkpoint servers in this process on one shared folder, ranks that save through them, and exports."""

import itertools
import socket
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from gridagent import wire
from gridagent.common.home import Home as AgentHome
from gridagent.node.checkpoint.gc import Inventory
from gridagent.node.checkpoint.rpc import RpcConnection
from gridagent.node.checkpoint.server import CheckpointServer
from gridagent.node.checkpoint.stores import Folder
from gridagent.train.checkpoint.finite import FiniteCheck
from gridagent.train.checkpoint.frozen import FrozenWeights
from gridagent.train.checkpoint.pretrained import record_models
from gridagent.train.checkpoint.shards import Placement
from gridagent.train.checkpoint.staging import Stager, StagingBuffer
from gridagent.train.checkpoint.writer import CheckpointWriter
from gridagent.train.rank.inventory import RankState
from gridctl.backup.export import export
from gridctl.backup.offline import OfflineSource
from gridctl.home import Home
from gridctl.model.plans import Gate
from gridctl.model.recovery.checkpoints import Checkpoint, CheckpointRequest, Exported
from gridctl.trust.authority import Authority
from gridctl.trust.escrow import Escrow

JOB = "lm"


def exported(root: Path, name: str, folder: Path) -> Exported:
    """Export a checkpoint of a `Site` at `root` as safetensors."""
    source = OfflineSource(Home.at(root / "home"), [Folder(root / "shared")])
    found = source.find(CheckpointRequest(name=name))
    gate = Gate(who="ann", reason="a test", yes=True)
    about = {"checkpoint": found.id, "sha256": found.sha256, "reason": gate.reason, "t_unix_s": 0.0}
    return export(
        Exported(format="safetensors", folder=str(folder), **about),
        lambda offer: source.grant(CheckpointRequest(name=found.id, offer=offer, gate=gate)),
        source.fetch,
    )


class Site:
    """A job's keys and its shared folder."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.shared = root / "shared"
        self.shared.mkdir(parents=True)
        self.bucket = root / "bucket"
        self.bucket.mkdir()
        trust = Home.at(root / "home").trust
        self._authority = Authority.ephemeral(trust, "fleet")
        schedule = wire.Schedule(1, memory_each=0)
        self.order = wire.Checkpointing("ab" * 8, "default", Escrow(trust, "default").public(), schedule)
        self.steps = itertools.count(1)
        self.connections: list[RpcConnection] = []
        self._servers: list[CheckpointServer] = []

    def process(self, **objects: Any) -> "Process":
        """Return a new process of the job's only rank, on a new node."""
        node = f"n{len(self._servers)}"
        home = AgentHome(self.root / node)
        home.root.mkdir()
        settings = f'node = "{node}"\nlisten = "127.0.0.1:0"\ncheckpoint_shared = "{self.shared}"\n'
        home.config_file.write_text(f'{settings}checkpoint_object = "{self.bucket.as_uri()}"\n')
        self._authority.write_identity(home.trust, "node", node, ["127.0.0.1"])
        self._servers.append(server := CheckpointServer(home))
        with tempfile.TemporaryDirectory() as short, socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{short}/socket")
            listener.listen()
            self.connections.append(RpcConnection(f"{short}/socket"))
            threading.Thread(target=server._serve_one, args=(listener.accept()[0],), daemon=True).start()
        return Process(self, RankState(objects), self.connections[-1])

    def checkpoints(self) -> list[Checkpoint]:
        return OfflineSource(Home.at(self.root / "home"), [Folder(self.shared)]).catalog(JOB).checkpoints

    def drop(self, checkpoints: list[Checkpoint]) -> None:
        Inventory(self._servers[0].places, "shared", JOB).drop([one.id for one in checkpoints])

    def chunks(self, pattern: str = "*") -> list[Path]:
        """Return the chunks in the folders of these keys."""
        return sorted(self.shared.glob(f"*/*/*/{pattern}/*-*"))

    def export(self, folder: Path, name: str = JOB) -> Exported:
        return exported(self.root, name, folder)


class Process:
    """What a session's saver keeps between two checkpoints."""

    def __init__(self, site: Site, state: RankState, connection: RpcConnection) -> None:
        self._site = site
        self._state = state
        self._connection = connection
        self._frozen = FrozenWeights()
        self._finite = FiniteCheck()
        self._finite.allow(state, nan_too=True)

    def writer(self, *, is_final: bool = False, is_for_bucket: bool = False) -> CheckpointWriter:
        """Return the writer of a checkpoint of this boundary. With `is_for_bucket`, as after a notice."""
        placement = Placement(self._state, 0, 1, is_final=is_final)
        self.stager = Stager(self._state.inventory(), placement, overlap=False, frozen=self._frozen)
        self.stager.buffer = StagingBuffer(self.stager.size_bytes)
        shard = wire.Shard(
            JOB, self._site.order, 0, next(self._site.steps), 0, 1, time.time(), is_final=is_final
        )
        models = record_models(self._state, 0)
        return CheckpointWriter(
            lambda: self._connection,
            self.stager,
            shard,
            ["object"] if is_for_bucket else [],
            waits_for_copies=is_for_bucket,
            finite=self._finite,
            models=models,
        )

    def save(self) -> None:
        """Raises `CheckpointError`."""
        self.writer().start().result()


@contextmanager
def site_at(root: Path) -> Iterator[Site]:
    site = Site(root)
    try:
        yield site
    finally:
        for connection in site.connections:
            connection.close()
