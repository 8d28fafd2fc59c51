"""Tell the checkpoint server how the node is doing, and record the paths that state has lost."""

import asyncio
import contextlib
import time

from gridagent.common.lanes.congestion import CounterSigns, steps_have_slowed
from gridagent.common.lanes.routes import Routes
from gridagent.errors import OpFailed
from gridagent.node.ops.checkpoints import Checkpoints
from gridagent.node.ops.cordon import Cordons
from gridagent.node.sessions.server import Sessions
from gridagent.node.telemetry.prometheus import Samples
from gridagent.node.telemetry.spool import Spool
from gridagent.wire import plain
from gridagent.wire.lanes import Pacing, PathChange

_PERIOD_S = 1.0


class TrafficWatch:
    """`pacing` is None while no checkpoint server responds."""

    def __init__(
        self,
        checkpoints: Checkpoints,
        snapshot_routes: Routes,
        sessions: Sessions,
        samples: Samples,
        cordons: Cordons,
        spool: Spool,
    ) -> None:
        self.pacing: Pacing | None = None
        self._checkpoints, self._routes, self._sessions = checkpoints, snapshot_routes, sessions
        self._samples, self._cordons, self._spool = samples, cordons, spool
        self._counters, self._read_s = CounterSigns(), 0.0

    async def run(self) -> None:
        while True:
            await asyncio.sleep(_PERIOD_S)
            pacing, changes = None, list[PathChange]()
            if self._checkpoints.server_pid:
                with contextlib.suppress(OpFailed, OSError):
                    pacing, changes = await self._checkpoints.pace(
                        self._sign(), bool(self._cordons.state.owner)
                    )
            self.pacing = pacing
            for change in (*changes, *self._routes.take_changes()):
                self._spool.append("note", {"text": str(change), "path_change": plain(change)})

    def _sign(self) -> str:
        fresh, self._read_s = self._samples.since(self._read_s), time.monotonic()
        training = [rank for rank in self._sessions.ranks() if rank.connected and rank.state == "training"]
        slowed = any(steps_have_slowed(list(self._sessions.get(rank.session).steps_s)) for rank in training)
        return self._counters.read(fresh, self._read_s) or ("step time" if slowed else "")
