"""Keeps a replica's status up to date, and ends the process when it cannot go on."""

import contextlib
import math
import threading
import time
from collections.abc import Iterator

from msgspec.structs import replace

from gridagent.common.local.environment import hold_s
from gridagent.common.notice import print_notice
from gridagent.train.quorum.mesh import Mesh
from gridagent.train.quorum.voter import Voter
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.runtime import Runtime
from gridagent.train.transport.encrypted import ChannelError
from gridagent.wire.quorum import QuorumStatus

_POLL_S = 0.1
#: How often the agent is told of counters that have changed.
_COUNTERS_S = 5.0


class QuorumWatchdog:
    """A thread beside the training. `step_timeout_s` bounds a wait for replicas that are connected."""

    def __init__(
        self,
        runtime: Runtime,
        mesh: Mesh,
        voter: Voter | None,
        status: QuorumStatus,
        *,
        connect_s: float,
        step_timeout_s: float,
    ) -> None:
        self.status, self.skipped_steps = status, 0
        self._runtime, self._mesh, self._voter = runtime, mesh, voter
        self._hold_s, self._step_timeout_s = hold_s(), step_timeout_s
        self._connected_by_s = time.monotonic() + connect_s
        self._waiting_s = self._stalled_s = self._abandoned_s = math.inf  #: since when
        self._seen: set[int] = set()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gridagent-quorum", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Enclose each wait for other ranks."""
        self._waiting_s = time.monotonic()
        try:
            yield
        except ChannelError as error:
            requeue(self._runtime, str(error))
        finally:
            self._waiting_s = math.inf

    def _run(self) -> None:
        told, told_s = self.status, 0.0
        while not self._stopped.wait(_POLL_S):
            now_s = time.monotonic()
            status = self.status = self._read(now_s)
            is_news = (status.left_out, status.hung) != (told.left_out, told.hung)
            if is_news and not status.replaying:  # a replay waits for nobody: it ends with an error
                print_notice(f"rank {self._runtime.rank}, step {self._runtime.step}: {_summary(status)}")
            if is_news or (status != told and now_s - told_s > _COUNTERS_S):
                told, told_s = status, now_s
                self._runtime.send_hello()
            self._stalled_s = min(self._stalled_s, now_s) if _hears_too_few(status) else math.inf
            is_over = any(map(self._mesh.has_finished, range(status.replicas)))
            is_abandoned = is_over and status.replica in status.hung
            self._abandoned_s = min(self._abandoned_s, now_s) if is_abandoned else math.inf
            if why := self._reason_to_end(now_s):
                requeue(self._runtime, why)

    def _read(self, now_s: float) -> QuorumStatus:
        mesh, voter = self._mesh, self._voter
        heard = [
            r for r, rank in enumerate(mesh.counterparts) if rank == mesh.rank or mesh.is_connected(rank)
        ]
        present = voter.present() if voter else heard
        self._seen.update(present if now_s < self._connected_by_s else range(self.status.replicas))
        hung = [r for r in voter.hung() if not mesh.has_finished(r)] if voter else []
        left_out = sorted(r for r in self._seen.difference(present).union(hung) if not mesh.has_finished(r))
        return replace(
            self.status,
            left_out=left_out,
            hung=hung,
            stalled=self.status.replicas - len(left_out) < self.status.needed,
            late=voter.late() if voter else [],
            late_applied=voter.late_applied if voter else 0,
            skipped_steps=self.skipped_steps,
        )

    def _reason_to_end(self, now_s: float) -> str:
        if gone := [rank for rank in self._mesh.siblings if rank in self._mesh.lost]:
            return f"rank {gone[0]} of this replica is gone"
        if now_s - max(self._stalled_s, self._waiting_s) > self._hold_s:
            return f"no quorum for {self._hold_s:.0f} s"
        if now_s - self._abandoned_s > self._hold_s:
            return "its script hangs, and the job has finished without it"
        is_overdue = now_s - self._waiting_s > max(self._hold_s, self._step_timeout_s)
        if is_overdue and not _hears_too_few(self.status):
            return "too few replicas have reached this step in time; all must take the same number of steps"
        return ""


def _hears_too_few(status: QuorumStatus) -> bool:
    """A script that seems hung may be saving or evaluating, and gets as long as in a synchronous job."""
    return status.replicas - len(status.left_out) + len(status.hung) < status.needed


def _summary(status: QuorumStatus) -> str:
    text = f"{status.replicas - len(status.left_out)} of {status.replicas} replicas take part"
    names = ", ".join(f"{replica}{' hung' if replica in status.hung else ''}" for replica in status.left_out)
    text += f" (left out: {names})" if names else ""
    return text + (f"; waiting for a quorum of {status.needed}" if status.stalled else "")
