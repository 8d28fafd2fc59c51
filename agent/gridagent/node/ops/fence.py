"""rank.kill: kill a hung process, so that its peers notice and a new one can take its rank."""

import signal
import time
from typing import Any

import msgspec

from gridagent.errors import Refused
from gridagent.node.exits.notes import Note
from gridagent.node.ops import arguments
from gridagent.node.ops.handover import target_session
from gridagent.node.sessions.server import Sessions
from gridagent.node.users.untrusted import send_signal
from gridagent.wire import OpRequest


class _Kill(msgspec.Struct):
    step: int  #: as reported in the node's status; -1: whatever it does, since the whole job is ended


class KillRank:
    """Kills a rank only if it is still at the step at which the caller saw it."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` unless the rank is connected and training at the given step."""
        session = target_session(request, self._sessions)
        if not session.connected:  # its pid may have been reused
            raise Refused("not-found", f"session {session.id} no longer has a process")
        step = arguments(request, _Kill).step
        if session.role == "runner":
            raise Refused("not-possible", "its script has no Session: `gridctl recover restart` ends it")
        if step >= 0 and (session.state, session.step) != ("training", step):
            raise Refused(
                "bad-request", f"the rank is not hung: it is now {session.state} at step {session.step}"
            )

    async def run(self, request: OpRequest) -> Any:
        """Send SIGKILL, which also ends a stopped process."""
        session = target_session(request, self._sessions)
        exits = self._sessions.account_of(session).exits
        exits.note(session.id, Note("stop", time.time(), f"fenced by {request.who}"))
        send_signal(session.pid, session.guest, signal.SIGKILL)
        return {}
