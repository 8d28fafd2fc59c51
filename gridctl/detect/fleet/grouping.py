"""Group findings into incidents: one per node, and one for all nodes that share a cause."""

from collections.abc import Iterable, Mapping
from typing import Any

from gridctl.detect.fleet.correlation import SharedFateTracker
from gridctl.model.findings import SEVERITIES, Decision, Finding, Output, Verdict, WatchedNode
from gridctl.rules.tables import SharedFate

#: The same kind on a node this soon after it went away belongs to the same incident.
SAME_INCIDENT_S = 3600.0
_WARNING_INDEX = SEVERITIES.index("warning")
_KNOWN_MAX = 65536


class Incidents:
    """Open incidents. Pure."""

    def __init__(
        self, limits: SharedFate, nodes: Iterable[WatchedNode], jobs: Mapping[str, set[str]]
    ) -> None:
        self._limits = limits
        self._facts = {node.name: node for node in nodes}
        self._fate = SharedFateTracker(limits, jobs)
        self._open: dict[str, str] = {}  #: node -> kind
        self._last_reported_s: dict[tuple[str, str], float] = {}  #: (node, kind) -> when it was last reported

    def feed(self, out: Output) -> dict[str, Any] | None:
        """Process an output, and return the incident's record if it opens one."""
        if isinstance(out, Verdict) and out.kind == "healthy":
            self._open.pop(out.node, None)
        if not isinstance(out, Finding | Decision) or SEVERITIES.index(out.severity) < _WARNING_INDEX:
            return None
        if not out.node:
            return _incident_record(out, "", [])  # about a job
        key = (out.node, out.kind)
        reported_s = self._last_reported_s.pop(key, float("-inf"))
        self._last_reported_s[key] = out.t_unix_s
        if len(self._last_reported_s) > _KNOWN_MAX:
            del self._last_reported_s[next(iter(self._last_reported_s))]
        # The loss of a healthy node is always a new incident.
        again = out.t_unix_s - reported_s < SAME_INCIDENT_S and not out.preempt_job
        if out.node in self._open or again:
            return None
        self._open[out.node] = out.kind
        facts = self._facts.get(out.node) or WatchedNode(name=out.node)
        self._fate.add(out.t_unix_s, facts, out.kind)
        group, nodes = self._fate.largest_group(out.t_unix_s, facts, out.kind)
        if len(nodes) > self._limits.nodes:
            return None  # belongs to the incident of the group
        return _incident_record(out, group if len(nodes) == self._limits.nodes else "", nodes)


def _incident_record(out: Output, group: str, nodes: list[str]) -> dict[str, Any]:
    why = [f"{len(nodes)} nodes of {group}: {', '.join(nodes)}"] if group else []
    return {
        "t": round(out.t_unix_s, 6),
        "type": "incident",
        "node": None if group else out.node or None,
        "device": "node" if group else out.device.removeprefix("pci:"),
        "kind": out.kind,
        "severity": out.severity,
        "action": "none",
        "preempt_job": False,
        "when": "none",
        "why": [*why, *out.why],
        "rule": "incident.shared-fate" if group else "incident.node",
    }
