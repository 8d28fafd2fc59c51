"""Track one node's liveness: its last record, heartbeat intervals, probes by other nodes and GPU activity.

All times are by the reader's clock.
"""

import math

from gridctl.detect.liveness.heartbeat import Observers, PhiAccrualDetector
from gridctl.rules.tables import Heartbeat

#: For a node without heartbeats, records closer together than this count as one beat.
_TOGETHER_S = 1.0


class NodeLiveness:
    """The liveness of one node. Intervals are those of its heartbeats or, without any, of all its records."""

    __slots__ = (
        "_busy_from_unix_s",
        "_limits",
        "_rhythm",
        "beats",
        "busy_unix_s",
        "heard_unix_s",
        "observers",
    )

    def __init__(self, limits: Heartbeat) -> None:
        self.heard_unix_s = -math.inf
        self.beats = False  #: it has sent a heartbeat
        self.observers = Observers()
        self._limits = limits
        self._rhythm = PhiAccrualDetector()
        self.busy_unix_s = -math.inf  #: when a GPU was last seen in use
        self._busy_from_unix_s: dict[str, float] = {}  #: GPU -> start of its current run of busy samples

    @property
    def has_reported(self) -> bool:
        return self.heard_unix_s > -math.inf

    def mark_seen(self, now_unix_s: float) -> None:
        """Note that a record has arrived from the node."""
        if now_unix_s > self.heard_unix_s:
            if not self.beats and now_unix_s - self.heard_unix_s >= _TOGETHER_S:
                self._rhythm.beat(now_unix_s, self._limits)
            self.heard_unix_s = now_unix_s

    def beat(self, first_unix_s: float, every_s: float = 0.0, times: int = 1) -> None:
        """Record a heartbeat, or several evenly spaced ones."""
        if not self.beats:
            self.beats, self._rhythm = True, PhiAccrualDetector()
        self._rhythm.beats(first_unix_s, every_s, times, self._limits)

    def probed(self, observer: str, answered: bool, now_unix_s: float) -> None:
        """Record a probe of this node by another."""
        self.observers.probe(observer, answered, now_unix_s, self.heard_unix_s)

    def overdue(self, now_unix_s: float) -> bool:
        """Return whether a record is overdue, which happens long before `silent_s` reports a silence."""
        return self.has_reported and self._rhythm.overdue(now_unix_s - self.heard_unix_s, self._limits)

    def silent_s(self, now_unix_s: float) -> float:
        """Return the length of the silence; 0 if it is not too long, or the node has never reported."""
        silent_s = now_unix_s - self.heard_unix_s
        if self.has_reported and (self._rhythm.silent(silent_s, self._limits) or self.missed_by(now_unix_s)):
            return silent_s
        return 0.0

    def phi(self, silent_s: float) -> float:
        """See `Rhythm.phi`."""
        return self._rhythm.phi(silent_s, self._limits)

    @property
    def reached(self) -> bool:
        """Whether the node has answered a probe during this silence."""
        return self.observers.answered_s > self.heard_unix_s + self._limits.silent_s

    def missed_by(self, now_unix_s: float) -> list[str]:
        """Return the nodes that cannot reach this one, if they are enough and the silence is long enough."""
        limits = self._limits
        if now_unix_s - self.heard_unix_s < limits.gone_s or self.reached or not self.overdue(now_unix_s):
            return []
        others = self.observers.failing(limits.misses, self.heard_unix_s)
        return others if len(others) >= limits.observers else []

    def loaded(self, gpu: str, busy: bool) -> None:
        """Record whether a GPU is busy."""
        if busy:
            self.busy_unix_s = self.heard_unix_s
            self._busy_from_unix_s.setdefault(gpu, self.heard_unix_s)
        else:
            self._busy_from_unix_s.pop(gpu, None)

    def booted(self) -> None:
        """Forget the GPU activity from before a reboot."""
        self._busy_from_unix_s.clear()

    def busy(self, since_unix_s: float) -> bool:
        """Return whether a GPU was busy at that time and in all later samples (at least one)."""
        if self.busy_unix_s < since_unix_s:
            return False
        return any(begin_unix_s <= since_unix_s for begin_unix_s in self._busy_from_unix_s.values())
