"""Follow one rank from process to process, by the notices that its first worker gets. Pure."""

from gridagent.job.ending import status_for
from gridagent.job.timeouts import RANKS_SILENT_S, SILENT_AFTER_FAILURE_S
from gridagent.job.view import Cause, OneRank, RankEnd
from gridagent.runner.placement.notices import Ended, Holding, Notice


class FollowedRank:
    """Keeps what is known of the rank and of the others.

    Args:
        hold_s: How long the other ranks wait for a dead rank's replacement.
    """

    def __init__(self, hold_s: float) -> None:
        self._hold_s = hold_s
        self._holder: Holding | None = None
        self._heard_s = 0.0
        self._child_end: RankEnd | None = None
        self._others_status: int | None = None
        self._others_alive_s = 0.0
        self._are_others_dead = False

    def on_notice(self, notice: Notice, now_s: float) -> None:
        """Take a notice. A process of an earlier generation no longer holds the rank, and is ignored."""
        if isinstance(notice, Ended):
            self._others_status = self._others_status or notice.status
        elif isinstance(notice, Holding) and (self._holder is None or notice.epoch >= self._holder.epoch):
            self._holder = notice
            self._heard_s = now_s
            self._are_others_dead = False

    def on_child_exit(self, status: int, now_s: float) -> None:
        """Take the exit of the worker's own process. A negative status is a signal's number."""
        self._child_end = RankEnd(status, now_s)

    def on_probe(self, answers: list[bool | None], now_s: float) -> None:
        """Take the other workers' answers. Silence proves nothing: that rank may have moved."""
        self._are_others_dead = all(answer is False for answer in answers)
        if any(answers):
            self._others_alive_s = now_s

    def view(self, now_s: float) -> OneRank:
        if (holder := self._holder) is None:
            return OneRank(end=self._child_end, hold_s=self._hold_s, has_trained=False)
        end = self._end_elsewhere(holder, now_s) if holder.moved else self._child_end
        return OneRank(
            end=end and end._replace(is_recoverable=holder.recoverable),
            hold_s=self._hold_s,
            is_silent=holder.moved and holder.status is None,
            is_adopted=holder.adopted,
            is_quorum=holder.quorum,
            others_status=self._others_status,
            others_alive_s=self._others_alive_s,
            are_others_dead=self._are_others_dead,
        )

    def _end_elsewhere(self, holder: Holding, now_s: float) -> RankEnd | None:
        if holder.status is not None:
            return RankEnd(holder.status, self._heard_s)
        dead_s = self._heard_s + (SILENT_AFTER_FAILURE_S if self._others_status else RANKS_SILENT_S)
        return RankEnd(status_for(Cause.NO_RECOVERY), dead_s) if now_s > dead_s else None
