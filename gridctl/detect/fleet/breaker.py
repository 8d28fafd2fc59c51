"""Limit the rate of node evictions. The circuit breaker only ever holds back new evictions."""

from collections import deque

from gridagent.common.plural import plural
from gridctl.model.health.findings import WatchedNode
from gridctl.rules.tables import BreakerLimits

_KEPT_MAX = 4096


class Breaker:
    """An absolute and a relative limit for the fleet, and one for each rack and NVLink domain.

    A held-back eviction is retried with every later record of the node. While more nodes wait than the fleet
    limit allows in total, none is evicted: that many at once have a common cause, and an operator decides.
    """

    def __init__(self, limits: BreakerLimits) -> None:
        self.limits = limits
        self._evictions: deque[tuple[float, WatchedNode]] = deque(maxlen=_KEPT_MAX)
        self._waiting: set[str] = set()

    def forget(self, node: str) -> None:
        """Remove a node from the waiting set: it was released, or is healthy again."""
        self._waiting.discard(node)

    def check_eviction(self, t_unix_s: float, facts: WatchedNode, nodes: int) -> tuple[str, str] | None:
        """Return the rule and the reason to hold back an eviction, or count it and return None."""
        limits = self.limits
        recent_nodes = {n.name for at, n in self._evictions if abs(t_unix_s - at) <= limits.fleet_window_s}
        cap = max(limits.fleet_nodes, int(limits.fleet_share * nodes))
        others = len(self._waiting - {facts.name})
        if facts.name not in recent_nodes and (len(recent_nodes) >= cap or others >= cap):
            self._waiting.add(facts.name)
            within = f"{plural(len(recent_nodes), 'eviction')} within {limits.fleet_window_s:.0f} s"
            why = f"{within} and {plural(others, 'node')} waiting (limit {cap})"
            return "cap.fleet", why
        for what in ("nvlink_domain", "rack"):
            group = getattr(facts, what)
            near = {
                n.name
                for at, n in self._evictions
                if getattr(n, what) == group and abs(t_unix_s - at) <= limits.group_window_s
            } - {facts.name}
            if group and len(near) >= limits.group_nodes:
                self._waiting.add(facts.name)
                return f"cap.{what}", f"recently evicted from {what} {group}: {', '.join(sorted(near))}"
        self._waiting.discard(facts.name)
        self._evictions.append((t_unix_s, facts))
        return None
