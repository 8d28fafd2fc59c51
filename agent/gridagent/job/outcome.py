"""Decide when a supervisor exits, and with which status. Pure: the caller passes the time."""

from gridagent.common.local.environment import EXIT_LEFT, EXIT_REQUEUE
from gridagent.runner.placement.notices import Ended, Holding, Notice

#: A process that has just taken the rank reports well within this time.
GRACE_S = 2.0
#: A rank on another node counts as dead after this long without a notice; sooner if another has failed.
SILENT_S, SILENT_AFTER_FAILURE_S = 120.0, 10.0


class Outcome:
    """Tracks one rank's processes, and decides when its supervisor exits and with which status.

    Args:
        hold_s: How long the other ranks wait for a dead rank's replacement.
    """

    def __init__(self, hold_s: float) -> None:
        self._hold_s = hold_s
        self.holder: Holding | None = None
        self._last_notice_s = 0.0
        self._child: tuple[int, float] | None = None  #: exit status and time of the local process
        self._peer_status: int | None = None
        self._peers_alive_s = 0.0
        self._all_dead = False

    def apply_notice(self, notice: Notice, now_s: float) -> None:
        """Apply a notice. A process of an earlier generation no longer holds the rank and is ignored."""
        if isinstance(notice, Ended):
            self._peer_status = self._peer_status or notice.status
        elif isinstance(notice, Holding) and (self.holder is None or notice.epoch >= self.holder.epoch):
            self.holder = notice
            self._last_notice_s = now_s
            self._all_dead = False

    def child_ended(self, status: int, now_s: float) -> None:
        """Record the exit of the supervisor's child; a negative status is a signal number."""
        self._child = self._child or (status, now_s)

    def probed(self, answers: list[bool | None], now_s: float) -> None:
        """Record the other supervisors' answers. Silence proves nothing: that rank may have moved."""
        self._all_dead = all(answer is False for answer in answers)
        if any(answers):
            self._peers_alive_s = now_s

    def last_exit(self, now_s: float) -> tuple[int, float] | None:
        """Return the exit status and time of the rank's last process; None while the rank has one."""
        if self.holder is None or not self.holder.moved:
            return self._child
        if self.holder.status is not None:
            return self.holder.status, self._last_notice_s
        silent_s = SILENT_AFTER_FAILURE_S if self._peer_status else SILENT_S
        return (
            (EXIT_REQUEUE, self._last_notice_s + silent_s) if now_s > self._last_notice_s + silent_s else None
        )

    def status(self, now_s: float) -> int | None:
        """Return the status for the launcher; None while the rank runs or may run again."""
        holder = self.holder
        if holder and holder.adopted and self._peer_status is not None:
            return self._peer_status
        if (last := self.last_exit(now_s)) is None:
            return None
        status, since_s = last
        if holder is None:  # the rank exited before training, so no other process knows this supervisor
            return 0 if status == EXIT_LEFT else status
        if holder.quorum and status:
            return self._status_when_left_out(status, since_s, now_s)
        silent = holder.moved and holder.status is None  # its node may be dead, which can be recovered
        if status in (0, EXIT_REQUEUE) and not silent:
            return status
        awaited = status == EXIT_LEFT or holder.recoverable
        if awaited and self._peer_status is None and not self._all_dead:
            until_s = max(since_s, self._peers_alive_s) + self._hold_s + GRACE_S
        else:
            until_s = since_s + GRACE_S
        if now_s < until_s:
            return None
        return EXIT_REQUEUE if status == EXIT_LEFT else status

    def _status_when_left_out(self, status: int, since_s: float, now_s: float) -> int | None:
        """Return the status for a failed rank of a job with quorum steps; None while the others may train.

        However a replica has ended, its job fails only if the other replicas do.
        """
        if self._peer_status == 0:
            return 0
        hold_s = 0.0 if self._peer_status or self._all_dead else self._hold_s
        return None if now_s < max(since_s, self._peers_alive_s) + hold_s + GRACE_S else status
