"""Replace a replica of a quorum job: stop its processes, admit the spares' keys, and let them rejoin."""

import asyncio
import time
from typing import Any

import msgspec

from gridagent.errors import OpFailed, Refused, SessionLost
from gridagent.node.ops import arguments
from gridagent.node.ops.fence import KillRank
from gridagent.node.ops.handover import Handovers, SpecialiseSpare, target_session
from gridagent.node.sessions.server import Sessions
from gridagent.wire import OpRequest
from gridagent.wire.quorum import PublicKey

_RETRY_S = 0.5


class _Joiner(msgspec.Struct):
    rank: int
    session: str
    key: PublicKey


class _Admit(msgspec.Struct):
    handover: str
    session: str
    joiners: list[_Joiner]


def _check_replica(request: OpRequest, sessions: Sessions) -> None:
    session = target_session(request, sessions)
    if not session.connected:  # its pid may have been reused
        raise Refused("not-found", f"session {session.id} no longer has a process")
    if session.role != "rank" or session.protection.quorum is None:
        raise Refused("bad-request", f"session {session.id} is no rank of a job that takes quorum steps")


class StopReplica(KillRank):
    """replica.stop: kill a rank that its job can do without."""

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` for the rank of a synchronous job."""
        _check_replica(request, self._sessions)


class AdmitReplica:
    """handover.admit: have a live rank accept new processes for a replica that is gone."""

    def __init__(self, sessions: Sessions, handovers: Handovers) -> None:
        self._sessions, self._handovers = sessions, handovers

    def check(self, request: OpRequest) -> None:
        """Also refuse another key than the attested one."""
        args = arguments(request, _Admit)
        _check_replica(request, self._sessions)
        for joiner in args.joiners:
            if not self._handovers.allows_key(args.handover, joiner.session, joiner.key):
                text = f"the spare for rank {joiner.rank} has another key than the attested one"
                raise Refused("forbidden", f"{text}: it is not admitted")

    async def run(self, request: OpRequest) -> Any:
        """Return the `Ticket`. The rank refuses until it has noticed that the old processes are gone."""
        args, until_s = arguments(request, _Admit), time.monotonic() + request.deadline_s / 2
        order = {"keys": {joiner.rank: joiner.key for joiner in args.joiners}}
        while True:
            try:
                return await self._sessions.command(args.session, "admit", order, request.deadline_s / 2)
            except OpFailed as error:
                if isinstance(error, SessionLost) or time.monotonic() > until_s:
                    raise
            await asyncio.sleep(_RETRY_S)


class RejoinSpare(SpecialiseSpare):
    """handover.rejoin: a parked spare runs a rank's script, and joins the job under its ticket."""

    async def run(self, request: OpRequest) -> Any:
        """Return the step at which it has joined, in the words of a `CutReport`."""
        joined = await super().run(request)
        step = joined.get("step") if isinstance(joined, dict) else None
        return {"outcome": "commit", "boundary_step": step, "t_resume_unix_s": time.time()}
