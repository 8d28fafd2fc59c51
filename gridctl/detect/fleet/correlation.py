"""Detect shared fate: the same finding on several nodes of a job, rack or NVLink domain has one cause."""

from collections import deque
from collections.abc import Iterator, Mapping

from gridctl.model.health.findings import WatchedNode
from gridctl.rules.tables import SharedFate

_RECENT_MAX = 256
_KINDS_MAX = 4096


def rail(device: str) -> str:
    """Return a port's adapter, or "" for other devices. Same-named adapters of all nodes share a switch."""
    return device.removeprefix("nic:").partition("/")[0] if device.startswith("nic:") else ""


class SharedFateTracker:
    """Remember which kinds of finding were recently seen on which nodes of a group."""

    def __init__(self, limits: SharedFate, jobs: Mapping[str, set[str]]) -> None:
        self._limits = limits
        self._jobs = jobs
        self._recent: dict[tuple[str, str], deque[tuple[float, str]]] = {}

    def groups(self, facts: WatchedNode, device: str = "node") -> Iterator[str]:
        """Yield the labels of the groups that a node, or one of its ports, belongs to."""
        if port := rail(device):
            yield f"rail {port}"
        for job in sorted(self._jobs.get(facts.name, ())):
            yield f"job {job}"
        for what in ("nvlink_domain", "rack", "cooling_zone"):
            if value := getattr(facts, what):
                yield f"{what} {value}"

    def add(self, t_unix_s: float, facts: WatchedNode, kind: str, device: str = "node") -> None:
        """Record a finding of this kind on a node."""
        for group in self.groups(facts, device):
            recent = self._recent.pop((kind, group), None) or deque(maxlen=_RECENT_MAX)
            self._recent[(kind, group)] = recent  # reinsert, so that the newest is last
            recent.append((t_unix_s, facts.name))
        while len(self._recent) > _KINDS_MAX:
            del self._recent[next(iter(self._recent))]

    def largest_group(
        self, t_unix_s: float, facts: WatchedNode, kind: str, device: str = "node"
    ) -> tuple[str, list[str]]:
        """Return the group with the most nodes that had this kind within the window, and their names."""
        best: tuple[str, list[str]] = ("", [facts.name])
        for group in self.groups(facts, device):
            recent = self._recent.get((kind, group), ())
            near = sorted({name for at, name in recent if abs(t_unix_s - at) <= self._limits.window_s})
            if len(near) > len(best[1]):
                best = (group, near)
        return best

    def shared(self, t_unix_s: float, facts: WatchedNode, kind: str, device: str = "node") -> str:
        """Return why a finding is not specific to the node; "" if it may be."""
        group, nodes = self.largest_group(t_unix_s, facts, kind, device)
        if len(nodes) < self._limits.nodes:
            return ""
        return f"seen on {len(nodes)} nodes of {group} within {self._limits.window_s:.0f} s"
