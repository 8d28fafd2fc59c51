"""Confirm what this node no longer holds, and node.purge: remove what it does before it leaves for repair."""

import asyncio
import time
from typing import Any

from gridagent.errors import Refused
from gridagent.node.exits.holders import Holders
from gridagent.node.ops.checkpoints import Checkpoints
from gridagent.node.ops.cordon import Cordons
from gridagent.node.ops.oplog import OpLog
from gridagent.node.ops.snapshot_keys import SnapshotKeys
from gridagent.node.ops.snapshot_store import SnapshotStore
from gridagent.node.sessions.server import Sessions
from gridagent.wire import OpRequest, plain
from gridagent.wire.exposure import Gone, Inquiry, PurgeReport

_SERVER = "checkpoint server"
_EXIT_S, _POLL_S = 10.0, 0.1


class Remains:
    """The processes and keys on this node."""

    def __init__(
        self, holders: Holders, sessions: Sessions, checkpoints: Checkpoints, keys: SnapshotKeys, log: OpLog
    ) -> None:
        self._holders, self._sessions, self._log = holders, sessions, log
        self._checkpoints, self._keys = checkpoints, keys

    def note_processes(self) -> None:
        """Note the current processes. Call it before a controller can learn of them."""
        for rank in self._sessions.ranks():
            self._holders.see(rank.session, rank.pid)
        for spare in self._sessions.spares():
            self._holders.see(spare.session, spare.pid)
        if pid := self._checkpoints.server_pid:
            self._holders.see(f"{_SERVER} {pid}", pid)

    def sweep(self) -> None:
        """Look for ends. Call it periodically."""
        self.note_processes()
        self._holders.sweep()

    async def confirm(self, inquiry: Inquiry) -> list[Gone]:
        """Return what is certainly gone. Raises `OpFailed` if the checkpoint server does not answer."""
        self.sweep()
        found = [gone for session in inquiry.sessions if (gone := self._holders.gone(session))]
        servers = {pid for name, pid in self._holders.running().items() if name.startswith(_SERVER)}
        if servers <= {self._checkpoints.server_pid}:  # one that outlived its agent cannot be asked
            for offer in inquiry.offers:
                if not (
                    await self._checkpoints.holds(offer) or self._keys.holds(offer) or self._is_reading()
                ):
                    found.append(Gone(offer, "the agent has dropped the key"))
        return found

    def drop_keys(self) -> None:
        self.note_processes()
        self._keys.forget()
        self._checkpoints.close()

    def processes(self) -> list[str]:
        """Describe the processes that may hold state. A parked spare has had none."""
        self.sweep()
        parked = {spare.session for spare in self._sessions.spares() if spare.state == "parked"}
        found = [f"process {pid}" for name, pid in self._holders.running().items() if name not in parked]
        return [*found, *(["a checkpoint that is being read"] if self._is_reading() else [])]

    def _is_reading(self) -> bool:
        """Return whether a key may be on its way to its reader, or a sandbox may have plaintext."""
        return any(
            entry.status.state == "accepted"
            and entry.request.kind in ("checkpoint.verify", "checkpoint.load")
            for entry in self._log.entries.values()
        )


class Purge:
    """The `Effect`. It kills no job.

    Checkpoints stay: they are encrypted, and may be the only copy.
    The ranks' output stays too: it tells why the node needs a repair, and may be the only copy as well.
    """

    def __init__(self, remains: Remains, store: SnapshotStore, sessions: Sessions, cordons: Cordons) -> None:
        self._remains, self._store = remains, store
        self._sessions, self._cordons = sessions, cordons

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` unless the node is cordoned and has no rank."""
        if not self._cordons.state.owner:
            raise Refused("not-idle", "this node is not cordoned: new work may start on it at any time")
        if not self._sessions.complete:
            raise Refused("starting", "processes of the previous agent may still reconnect")
        for rank in self._sessions.ranks():
            if rank.state not in ("finished", "lost"):
                raise Refused("not-idle", f"a rank is {rank.state} here: move it first (`gridctl swap plan`)")

    async def run(self, request: OpRequest) -> Any:
        """Return a `PurgeReport`, from a look at the node afterwards."""
        self._remains.drop_keys()
        until_s = time.monotonic() + _EXIT_S
        while self._remains.processes() and time.monotonic() < until_s:
            await asyncio.sleep(_POLL_S)
        files = await asyncio.to_thread(self._store.purge)
        return plain(PurgeReport([*self._remains.processes(), *map(str, files)]))
