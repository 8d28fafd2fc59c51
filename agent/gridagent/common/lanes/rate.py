"""Decide how fast background traffic may go. Pure: the time is passed in."""

import math
from collections import Counter, deque

from gridagent.common.lanes.congestion import QUEUE_SIGN
from gridagent.wire import Schedule

#: The limit changes at most this often, so that a queue can drain before it is judged again.
PERIOD_S = 0.1
FLOOR_BYTES_PER_S = 1e6
BUDGET_S_MAX = 120.0
_DECREASE, _INCREASE = 0.85, 1.1
#: Copies that fill a link build a queue themselves, which a small step drains. If they get less than this
#: share of their best rate and a queue still stands, somebody else needs the link.
_ALONE_SHARE, _DECREASE_ALONE, _DECREASE_SHARED = 0.75, 0.93, 0.5
#: Back to the best rate once a queue is gone.
_RECOVERY = 2.0
#: What is sent counts as the best of so many periods: in one, the sender may have waited for its disk.
_PERIODS_KEPT = 5
#: A limit this many times above what is sent holds nothing back, and is lifted.
_SLACK = 8.0
#: A sender that overslept may catch up by this much.
_CREDIT_S = 0.01


class RateLimit:
    """No limit until there is congestion. It falls in each congested period, and grows in the others."""

    def __init__(self, backoffs: Counter[str] | None = None) -> None:
        self.backoffs = Counter[str]() if backoffs is None else backoffs
        self.reset(0.0)

    def reset(self, now_s: float) -> None:
        """Forget the limit after a pause in the traffic."""
        self.bytes_per_s = math.inf
        self._recent_bytes_per_s = deque[float](maxlen=_PERIODS_KEPT)
        self._best_bytes_per_s, self._cause = 0.0, ""
        self.free_at_s = now_s  #: when the next bytes may go
        self._since_s, self._sent_bytes, self._sign = now_s, 0, ""

    def sent(self, size_bytes: int, sign: str, now_s: float) -> None:
        """Account for bytes that go now. `sign` names the congestion that was seen, if any."""
        if self._sign in ("", QUEUE_SIGN):  # a queue that has drained by the period's end does not count
            self._sign = sign
        if not self._sent_bytes:
            self._since_s = now_s
        if (elapsed_s := now_s - self._since_s) >= PERIOD_S:
            self._adjust(self._sent_bytes / elapsed_s)
            self._since_s, self._sent_bytes, self._sign = now_s, 0, ""
        self._sent_bytes += size_bytes
        # Bytes that went early to meet a deadline leave no debt.
        self.free_at_s = min(max(self.free_at_s, now_s - _CREDIT_S), now_s) + size_bytes / self.bytes_per_s

    def _adjust(self, last_bytes_per_s: float) -> None:
        recent = self._recent_bytes_per_s
        if recent:  # held for two periods: one may only have filled the buffers
            self._best_bytes_per_s = max(self._best_bytes_per_s, min(recent[-1], last_bytes_per_s))
        recent.append(last_bytes_per_s)
        if self._sign == QUEUE_SIGN:
            alone = last_bytes_per_s >= _ALONE_SHARE * self._best_bytes_per_s
            self._lower(_DECREASE_ALONE if alone else _DECREASE_SHARED)
        elif self._sign:
            self._lower(_DECREASE)
        elif self.bytes_per_s > _SLACK * max(*recent, FLOOR_BYTES_PER_S):
            self.bytes_per_s = math.inf
        elif self._cause == QUEUE_SIGN:
            recovered = min(self.bytes_per_s * _RECOVERY, self._best_bytes_per_s)
            self.bytes_per_s = max(self.bytes_per_s * _INCREASE, recovered)
        else:  # the other signs can come seconds late
            self.bytes_per_s *= _INCREASE

    def _lower(self, factor: float) -> None:
        lowered = max(FLOOR_BYTES_PER_S, min(self.bytes_per_s, max(self._recent_bytes_per_s)) * factor)
        if lowered < self.bytes_per_s:
            self.backoffs[self._sign] += 1
        self.bytes_per_s, self._cause = lowered, self._sign


def budget_s(schedule: Schedule, tier: str, step_s: float, gap_s: float) -> float:
    """Return how long pacing may stretch a copy: half the time until the tier's next one; 0 if unknown.

    `gap_s`, the time since the rank's previous checkpoint, corrects for a last step that was unusually slow.
    """
    interval_s = min(max(schedule.every_s, schedule.every_steps * step_s), gap_s)
    half_s: float = interval_s * max(1, getattr(schedule, f"{tier}_each", 1)) / 2
    return min(half_s, BUDGET_S_MAX)
