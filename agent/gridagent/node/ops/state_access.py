"""Give a process access to stored state as an operator's command to it passes through the agent."""

from typing import Any

from gridagent.node.checkpoint.orders import Orders
from gridagent.node.ops import Effect, arguments
from gridagent.node.ops.snapshot_keys import SnapshotKeys
from gridagent.node.ops.snapshot_store import SnapshotStore
from gridagent.node.sessions.server import Sessions
from gridagent.node.sessions.state import Session
from gridagent.wire import Checkpointing, HandoverJoin, OpRequest, Replication, Resume, Snapshot

KINDS = ("job.replicate", "job.checkpoint", "job.resume", "job.convert", "handover.join")


class StateAccess:
    """The `Effect` of all `KINDS`. `relay` passes the command on."""

    def __init__(
        self, relay: Effect, sessions: Sessions, orders: Orders, store: SnapshotStore, keys: SnapshotKeys
    ) -> None:
        self._relay, self._sessions, self._orders = relay, sessions, orders
        self._store, self._keys = store, keys

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` as the relay does."""
        self._relay.check(request)

    async def run(self, request: OpRequest) -> Any:
        """Return the session's reply."""
        session = self._sessions.get(request.args["session"])
        match request.kind:
            case "job.replicate":
                order = arguments(request, Replication)
                self._orders.record(session.owner, request.job, order)
                if order.cadence.memory_steps:
                    self._store.open_shelf(order.series, session.owner)
            case "job.checkpoint":
                self._orders.record(session.owner, request.job, arguments(request, Checkpointing))
            case "job.resume":
                self._orders.record(session.owner, request.job, arguments(request, Resume).order)
            case "handover.join":
                join = arguments(request, HandoverJoin)
                if join.slots:
                    self._orders.record(session.owner, request.job, join.slots)
                for snapshot in filter(None, (join.back_to, join.adopts_from)):
                    self._give(snapshot, session)
            case "job.convert":
                self._give(arguments(request, Snapshot), session)
        return await self._relay.run(request)

    def _give(self, snapshot: Snapshot, session: Session) -> None:
        self._store.hand_over(snapshot, session.owner)
        self._keys.assign(snapshot, session)
