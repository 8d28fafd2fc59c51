"""rank.kill: ends a process that hangs, so that its peers notice and a new one can take its rank."""

import os
import signal
from typing import Any

import msgspec

from gridagent.errors import Refused
from gridagent.ops import arguments
from gridagent.ops.handover import session_of
from gridagent.sessions import Sessions
from gridagent.wire import OpRequest


class _Kill(msgspec.Struct):
    step: int  #: as the node's status told it


class KillRank:
    """Only a rank that has not moved since somebody looked at it."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions

    def check(self, request: OpRequest) -> None:
        """Raises `Refused`."""
        session = session_of(request, self._sessions)
        if not session.connected:  # its number may be another process's by now
            raise Refused("not-found", f"session {session.id} has no process any more")
        if (session.state, session.step) != ("training", arguments(request, _Kill).step):
            raise Refused(
                "bad-request", f"it does not hang: it is {session.state} at step {session.step} by now"
            )

    async def run(self, request: OpRequest) -> Any:
        """SIGKILL, which also a stopped process obeys."""
        os.kill(session_of(request, self._sessions).pid, signal.SIGKILL)
        return {}
