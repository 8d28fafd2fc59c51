"""Decide how fast background traffic may go. Pure: the time is passed in."""

import math
from collections import Counter, deque

from gridagent.wire import Schedule

#: The limit changes at most this often, so that a queue can drain before it is judged again.
PERIOD_S = 0.1
FLOOR_BYTES_PER_S = 1e6
BUDGET_S_MAX = 120.0
_DECREASE, _INCREASE = 0.85, 1.1
#: What is sent counts as the best of so many periods: in one, the sender may have waited for its disk.
_PERIODS_KEPT = 5
#: A limit this many times above what is sent holds nothing back, and is lifted.
_SLACK = 8.0
#: A sender that overslept may catch up by this much.
_CREDIT_S = 0.01


class RateLimit:
    """No limit until there is congestion. It falls in each congested period, and grows in the others."""

    def __init__(self) -> None:
        self.backoffs = Counter[str]()
        self.reset(0.0)

    def reset(self, now_s: float) -> None:
        """Forget the limit after a pause in the traffic."""
        self.bytes_per_s = math.inf
        self._recent_bytes_per_s = deque[float](maxlen=_PERIODS_KEPT)
        self.free_at_s = now_s  #: when the next bytes may go
        self._since_s, self._sent_bytes, self._sign = now_s, 0, ""

    def sent(self, size_bytes: int, sign: str, now_s: float) -> None:
        """Account for bytes that go now. `sign` names the congestion that was seen, if any."""
        self._sign = self._sign or sign
        if not self._sent_bytes:
            self._since_s = now_s
        if (elapsed_s := now_s - self._since_s) >= PERIOD_S:
            self._recent_bytes_per_s.append(self._sent_bytes / elapsed_s)
            self._adjust(max(self._recent_bytes_per_s))
            self._since_s, self._sent_bytes, self._sign = now_s, 0, ""
        self._sent_bytes += size_bytes
        # Bytes that went early to meet a deadline leave no debt.
        self.free_at_s = min(max(self.free_at_s, now_s - _CREDIT_S), now_s) + size_bytes / self.bytes_per_s

    def _adjust(self, measured_bytes_per_s: float) -> None:
        if self._sign:
            lowered = max(FLOOR_BYTES_PER_S, min(self.bytes_per_s, measured_bytes_per_s) * _DECREASE)
            if lowered < self.bytes_per_s:
                self.backoffs[self._sign] += 1
            self.bytes_per_s = lowered
        elif self.bytes_per_s > _SLACK * max(measured_bytes_per_s, FLOOR_BYTES_PER_S):
            self.bytes_per_s = math.inf
        else:
            self.bytes_per_s *= _INCREASE


def budget_s(schedule: Schedule, tier: str, step_s: float, gap_s: float) -> float:
    """Return how long pacing may stretch a copy: half the time until the tier's next one; 0 if unknown.

    `gap_s`, the time since the rank's previous checkpoint, corrects for a last step that was unusually slow.
    """
    interval_s = min(max(schedule.every_s, schedule.every_steps * step_s), gap_s)
    half_s: float = interval_s * max(1, getattr(schedule, f"{tier}_each", 1)) / 2
    return min(half_s, BUDGET_S_MAX)
