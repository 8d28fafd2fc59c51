"""supervisor.end: let a task of srun end with status 0 before its node is taken out of the job."""

import asyncio
import signal
from pathlib import Path
from typing import Any

import msgspec

from gridagent.errors import Refused
from gridagent.node.ops import arguments
from gridagent.node.sessions.server import Sessions
from gridagent.node.users.untrusted import send_signal
from gridagent.wire import OpRequest, SupervisorStatus

_POLL_S = 0.05


class _End(msgspec.Struct):
    pid: int


class SupervisorEnd:
    """Ends only a supervisor of this node whose job has no rank here."""

    def __init__(self, sessions: Sessions) -> None:
        self._sessions = sessions

    def check(self, request: OpRequest) -> None:
        """Raise `Refused` while the supervisor may have a rank here."""
        supervisor = self._find(request)
        live_jobs = {rank.job for rank in self._sessions.ranks() if rank.state not in ("finished", "lost")}
        if supervisor and (supervisor.job in live_jobs or not self._sessions.complete):
            raise Refused("not-idle", f"a rank of {supervisor.job} may still run here: move it away first")

    async def run(self, request: OpRequest) -> Any:
        """Send SIGTERM and wait until the supervisor is gone."""
        if supervisor := self._find(request):
            send_signal(supervisor.pid, supervisor.uid, signal.SIGTERM)
            while Path(f"/proc/{supervisor.pid}").exists():  # until Slurm has collected its status
                await asyncio.sleep(_POLL_S)
        return {}

    def _find(self, request: OpRequest) -> SupervisorStatus | None:
        pid = arguments(request, _End).pid
        if pid <= 0:  # that of a pod, which Kubernetes ends
            return None
        return next(
            (supervisor for supervisor in self._sessions.accounts.supervisors() if supervisor.pid == pid),
            None,
        )
