"""runner.*: pass the steps of a restart to a runner. spare.enlist: make a spare of the pool into one."""

import asyncio
import contextlib
from typing import Any

import msgspec

from gridagent.errors import Refused, SessionLost
from gridagent.node.ops import arguments
from gridagent.node.ops.cordon import Cordons
from gridagent.node.ops.handover import check_may_take, target_session
from gridagent.node.sessions.server import Sessions
from gridagent.wire import LaunchSpec, OpRequest
from gridagent.wire.runner import (
    AwaitCheckpoint,
    Begin,
    End,
    Look,
    Park,
    Roster,
    Start,
    Stop,
    TakeStacks,
    runner_of,
)

KINDS: dict[str, type[msgspec.Struct]] = {
    "runner.roster": Roster,
    "runner.begin": Begin,
    "runner.park": Park,
    "runner.checkpoint": AwaitCheckpoint,
    "runner.stacks": TakeStacks,
    "runner.look": Look,
    "runner.stop": Stop,
    "runner.start": Start,
    "runner.end": End,
}
_POLL_S = 0.05


class _Enlist(msgspec.Struct):
    launch: LaunchSpec


class ToRunner:
    """Forwards one of `KINDS`."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for invalid args, or a session that is no runner."""
        arguments(request, KINDS[request.kind])
        if (session := target_session(request, self._sessions)).role != "runner":
            raise Refused("bad-request", f"session {session.id} is a {session.role}, not a runner")

    async def run(self, request: OpRequest) -> Any:
        """Return the runner's reply."""
        args = {key: value for key, value in request.args.items() if key != "session"}
        command = request.kind.partition(".")[2]
        return await self._sessions.command(request.args["session"], command, args, request.deadline_s)


class EnlistSpare:
    """Has a parked spare become an idle runner of the job."""

    def __init__(self, sessions: Sessions, cordons: Cordons) -> None:
        self._sessions, self._cordons = sessions, cordons

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` unless the spare could take a rank of that job."""
        launch = arguments(request, _Enlist).launch
        check_may_take(target_session(request, self._sessions), launch, self._cordons)

    async def run(self, request: OpRequest) -> Any:
        """Wait until the runner has connected."""
        spare = request.args["session"]
        with contextlib.suppress(SessionLost):  # which is how it succeeds
            await self._sessions.command(
                spare, "enlist", {"launch": request.args["launch"]}, request.deadline_s
            )
        while not any(r.id == runner_of(spare) and r.connected for r in self._sessions.runners()):
            await asyncio.sleep(_POLL_S)
        return {}
