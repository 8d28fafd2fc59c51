"""Track nodes' liveness from their heartbeat intervals, probes by other nodes and GPU activity.

All times are by the reader's clock.
"""

import math

from gridctl.model.health.findings import Finding
from gridctl.rules.tables import Heartbeat

#: Weight of the newest interval: roughly the last twenty matter.
_NEWEST_WEIGHT = 0.1
_OBSERVERS_MAX = 64
_SPREAD_MIN_S = 0.1
#: For a node without heartbeats, records closer together than this count as one beat.
_TOGETHER_S = 1.0


class PhiAccrualDetector:
    """A phi-accrual failure detector: how unlikely a silence is, given the node's past intervals.

    After Hayashibara et al., "The phi accrual failure detector" (2004). Intervals are modelled as normally
    distributed, with a floor on their spread. 40 bytes per node.
    """

    __slots__ = ("_count", "_last_s", "_mean_s", "_spread_s")

    def __init__(self) -> None:
        self._last_s = -math.inf
        self._mean_s = 0.0
        self._spread_s = 0.0
        self._count = 0

    def beat(self, now_s: float, limits: Heartbeat) -> None:
        """Record one heartbeat. A gap long enough to count as a silence does not change the estimate."""
        interval_s = now_s - self._last_s
        if interval_s < 0:
            return
        above_s = interval_s - self._mean_s
        # Within the minimum spread of the mean, phi is below 0.8, so most intervals skip computing it.
        if above_s > _SPREAD_MIN_S and self._suspicious(interval_s, limits):
            self._last_s = now_s
            return
        self._last_s = now_s
        if interval_s == math.inf:
            return
        self._count += 1
        weight = max(_NEWEST_WEIGHT, 1 / self._count)
        if self._count > 1:
            self._spread_s += weight * (abs(above_s) - self._spread_s)
        self._mean_s += weight * above_s

    def beats(self, first_s: float, every_s: float, times: int, limits: Heartbeat) -> None:
        """Record evenly spaced heartbeats; skip the rest once the estimate has converged."""
        for index in range(times):
            before = (self._mean_s, self._spread_s)
            self.beat(first_s + index * every_s, limits)
            if index and self._count * _NEWEST_WEIGHT >= 1 and before == (self._mean_s, self._spread_s):
                self._last_s = first_s + (times - 1) * every_s
                return

    def _suspicious(self, interval_s: float, limits: Heartbeat) -> bool:
        return self._count >= limits.intervals_min and self.phi(interval_s, limits) >= limits.phi

    def phi(self, silent_s: float, limits: Heartbeat) -> float:
        """Return -log10 of the probability that a healthy node is silent this long; 0 with too few data."""
        if self._count < limits.intervals_min:
            return 0.0
        spread_s = max(self._spread_s, limits.spread_min_share * self._mean_s, _SPREAD_MIN_S)
        chance = 0.5 * math.erfc((silent_s - self._mean_s) / spread_s / math.sqrt(2.0))
        return -math.log10(max(chance, 1e-300))

    def known(self, limits: Heartbeat) -> bool:
        """Return whether there were enough intervals for an estimate."""
        return self._count >= limits.intervals_min

    def overdue(self, silent_s: float, limits: Heartbeat) -> bool:
        """Return whether the next beat is late by more than the minimum spread; True without an estimate."""
        return not self.known(limits) or silent_s > self._mean_s * (1 + limits.spread_min_share)

    def silent(self, silent_s: float, limits: Heartbeat) -> bool:
        """Return whether the silence exceeds `limits.silent_s` and, given an estimate, `limits.phi`."""
        if silent_s <= limits.silent_s:
            return False
        return self._count < limits.intervals_min or self.phi(silent_s, limits) >= limits.phi


class Observers:
    """The nodes that cannot reach a node. Any answered probe, or a record from it, resets all misses."""

    __slots__ = ("_misses", "answered_s", "missed_s")

    def __init__(self) -> None:
        self._misses: dict[str, int] = {}  #: observer -> consecutive misses
        self.answered_s = -math.inf
        self.missed_s = -math.inf  #: the first of those misses

    def probe(self, observer: str, answered: bool, now_s: float, last_seen_s: float = -math.inf) -> None:
        """Record one probe of the node, whose last record arrived at `last_seen_s`."""
        if answered or self.missed_s < last_seen_s:
            self._misses.clear()
        if answered:
            self.answered_s = now_s
        elif observer in self._misses or len(self._misses) < _OBSERVERS_MAX:
            if not self._misses:
                self.missed_s = now_s
            self._misses[observer] = self._misses.get(observer, 0) + 1

    def failing(self, misses: int, last_seen_s: float = -math.inf) -> list[str]:
        """Return the sorted observers with at least `misses` consecutive misses since `last_seen_s`."""
        if self.missed_s < last_seen_s:
            return []
        return sorted(name for name, count in self._misses.items() if count >= misses)


def unreachable_finding(t_unix_s: float, node: str, why: str, rule: str) -> Finding:
    """Return the finding for a silent node of which a second signal shows that it is really down."""
    return Finding(
        t_unix_s=t_unix_s,
        node=node,
        device="node",
        kind="peer_unreachable",
        severity="critical",
        action="isolate_suspect_peer",
        preempt_job=True,
        when="now",
        why=[why],
        rule=rule,
        layer="heartbeat",
        fault="node",
    )


def silence_finding(t_unix_s: float, node: str, why: str) -> Finding:
    """Return the finding for a node that has been silent long enough to notify an operator."""
    return Finding(
        t_unix_s=t_unix_s,
        node=node,
        device="node",
        kind="missing_data",
        severity="warning",
        action="manual_review",
        why=[why],
        rule="heartbeat.unheard",
        layer="heartbeat",
        fault="monitor",
    )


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
