"""Detect silent nodes from their heartbeat intervals and from probes by other nodes."""

import math

from gridctl.model.findings import Finding
from gridctl.rules.tables import Heartbeat

#: Weight of the newest interval: roughly the last twenty matter.
_NEWEST_WEIGHT = 0.1
_OBSERVERS_MAX = 64
_SPREAD_MIN_S = 0.1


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
