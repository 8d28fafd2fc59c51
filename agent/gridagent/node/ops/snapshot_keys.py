"""Keep the key of a fetched snapshot from its release until its rank takes it. In memory only."""

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common import identity
from gridagent.errors import OpFailed
from gridagent.node.checkpoint import keys, snapshot_file, snapshot_signature
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.ops import arguments
from gridagent.node.ops.snapshot_store import SnapshotStore
from gridagent.node.sessions.state import Session
from gridagent.wire import OpRequest, Release, Snapshot, Terms, plain
from gridagent.wire.protection import SnapshotOffer


class _Offer(msgspec.Struct):
    snapshot: Snapshot
    is_signed: bool = False  #: as in `Replication`


class _Unlock(msgspec.Struct):
    release: Release


#: Operation kind -> the type of its args.
KINDS: dict[str, type[msgspec.Struct]] = {"snapshot.offer": _Offer, "snapshot.unlock": _Unlock}


@dataclass
class _Released:
    key: bytes
    run: str
    terms: Terms
    reader: Session | None = None


class SnapshotKeys:
    """The `Effect` of all `KINDS`."""

    def __init__(self, store: SnapshotStore, node: str, trust: Path) -> None:
        self._trust = trust
        self._store, self._offers = store, keys.Offers(node)
        self._released: dict[str, _Released] = {}  #: by `Snapshot.name`

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args."""
        arguments(request, KINDS[request.kind])

    async def run(self, request: OpRequest) -> Any:
        """Run the operation: offer returns a `SnapshotOffer`, or {} if the snapshot is not encrypted."""
        try:
            match arguments(request, KINDS[request.kind]):
                case _Offer(snapshot, is_signed):
                    with self._store.path(snapshot, wanted=True).open("rb") as file:
                        header = snapshot_file.read_header(file)
                        if is_signed:
                            signer = snapshot_signature.signer_of(file, snapshot.name, header, self._trust)
                            if identity.is_revoked(signer, self._trust):
                                raise CheckpointError(f"{signer} has signed it, and is revoked")
                    if header:
                        return plain(SnapshotOffer(self._offers.make(), header.key))
                case _Unlock(release):
                    terms, key = release.terms, b"".join(self._offers.redeem(release))
                    self._released[terms.checkpoint] = _Released(key, request.run, terms)
        except CheckpointError as error:
            raise OpFailed(f"cannot unlock the snapshot: {error}") from None
        return {}

    def assign(self, snapshot: Snapshot, reader: Session) -> None:
        """Name the one process that may take the snapshot's key, if it was released."""
        for name, released in self._released.items():
            if name == snapshot.name:
                released.reader = reader
            elif released.reader is reader:  # of an earlier try
                released.reader = None

    def take(self, reader: Session) -> str:
        """Return the process's key in hexadecimal, and forget it. Raises `OpFailed`."""
        self.sweep()
        for name, released in self._released.items():
            if released.reader is reader:
                return self._released.pop(name).key.hex()
        raise OpFailed("no key was released to this process, or its agent has restarted since: plan again")

    def holds(self, offer: str) -> bool:
        """Return whether the agent has an offer's private key, or the key released for it."""
        return offer in self._offers or any(one.terms.offer == offer for one in self._released.values())

    def forget(self, run: str = "") -> None:
        """Drop the keys of a run, or all keys and offers."""
        if not run:
            self._offers.clear()
        self._released = {name: one for name, one in self._released.items() if run not in ("", one.run)}

    def sweep(self) -> None:
        """Drop expired keys. Call it periodically."""
        self._released = {
            name: one for name, one in self._released.items() if one.terms.expires_unix_s > time.time()
        }
