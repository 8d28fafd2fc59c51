"""Keep the nodes' conditions in step with detection, with one event for each change.

What was reported is read from the node itself, so neither a restart nor a new leader repeats it.
There are two conditions because node healers match on type and status alone, and must not take a suspect
node for a faulty one. As in node-problem-detector, True is the bad state.
"""

import asyncio
import math
from collections import deque
from collections.abc import Iterable
from typing import Any

from gridctl.common.tasks import end_tasks
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.detect.fleet.grouping import opens_incident
from gridctl.model.cluster.kubernetes import Condition, KubeNode
from gridctl.model.fleet import Node, join_names, unmonitored
from gridctl.model.health.findings import Finding
from gridctl.ports.kubernetes import reports
from gridctl.ports.kubernetes.errors import KubeForbidden, KubeRefused

FAULTY, SUSPECT = "GridctlFaulty", "GridctlSuspect"
#: Unchanged conditions are confirmed this often, so that an old lastHeartbeatTime shows that none leads.
HEARTBEAT_S = 300.0
#: A new controller has no verdicts yet. For this long, that is no news about the nodes.
GRACE_S = 30.0
_WRITES_MAX = 64  #: of each kind in one round
_UNSENT_MAX = 1024


class NodeReporter:
    """Writes in the background, so that a slow API server delays no other service."""

    def __init__(self, fleet: FleetState, monitor: IncidentMonitor) -> None:
        self._fleet = fleet
        self._monitor = monitor
        self._round: asyncio.Task[None] | None = None
        self._first_seen_s: dict[str, float] = {}
        self._written_s: dict[str, float] = {}
        self._unsent: deque[dict[str, Any]] = deque(maxlen=_UNSENT_MAX)
        self._error: BaseException | None = None

    async def tick(self) -> None:
        """Start a round unless one is running. Raises the error of the last one."""
        if self._round and self._round.done():
            self._error = self._round.exception()
            self._round = None
        if self._fleet.config.kubernetes is None:
            return
        if self._round is None:
            self._round = asyncio.create_task(self.report())
        if self._error:
            raise self._error.with_traceback(None)

    async def close(self) -> None:
        await end_tasks(self._round)

    async def report(self) -> None:
        """Write what is due. Raises like `Kube`, and `Refused` once this controller may no longer act."""
        if self._fleet.read_only or self._fleet.kubernetes.nodes_stale:
            return
        refusal = None
        for name in self._due()[:_WRITES_MAX]:
            try:
                await self._write(name)
            except KubeForbidden:
                raise
            except KubeRefused as error:  # an admission policy may protect just this node
                refusal = error
                self._written_s[name] = self._fleet.clock.monotonic_s()
        for _ in range(min(len(self._unsent), _WRITES_MAX)):
            self._fleet.checks.may_act()
            self._unsent.rotate(-1)  # one that is always rejected must not hold up the others
            await reports.post_event(self._fleet.kubernetes.client, self._unsent[-1])
            self._unsent.pop()
        if refusal:
            raise refusal

    def _due(self) -> list[str]:
        """Return the nodes to write to: changes before heartbeats, and the longest unwritten first."""
        due = []
        now_s = self._fleet.clock.monotonic_s()
        for name, node in self._fleet.kubernetes.nodes.items():
            if wanted := self._wanted(node):
                same = _has(node, wanted)
                written_s = self._written_s.get(name, -math.inf)
                if not same or now_s - written_s >= HEARTBEAT_S:
                    due.append((same, written_s, name))
        return [name for *_, name in sorted(due)]

    def _wanted(self, node: KubeNode) -> list[Condition]:
        fleet = self._fleet.config.fleet.name
        name = node.name
        now_s = self._fleet.clock.monotonic_s()
        if (member := self._fleet.nodes.get(name)) is None:
            return conditions_of(fleet, None, "blind", []) if is_reported_by(fleet, node) else []
        verdict = self._monitor.verdict(name)
        if verdict != "blind":
            self._first_seen_s[name] = -math.inf
        elif now_s - self._first_seen_s.setdefault(name, now_s) < GRACE_S and FAULTY in node.conditions:
            return []
        return conditions_of(fleet, member, verdict, self._findings(name))

    def _findings(self, name: str) -> list[Finding]:
        return list(filter(opens_incident, self._monitor.findings(name))) if name in self._fleet.nodes else []

    async def _write(self, name: str) -> None:
        cluster = self._fleet.kubernetes
        if (node := cluster.nodes.get(name)) is None or not (wanted := self._wanted(node)):
            return
        self._fleet.checks.may_act()
        evidence = [found.why[0] for found in self._findings(name) if found.why]
        if not await reports.set_conditions(cluster.client, node, wanted):
            return
        self._written_s[name] = self._fleet.clock.monotonic_s()
        new = wanted[0]
        if not _has(node, wanted) and (evidence or FAULTY in node.conditions):
            text = "; ".join([new.message, *evidence])
            warning = bool(evidence) or new.reason != "Healthy"
            self._unsent.append(reports.event_about(node, f"Gridctl{new.reason}", text, warning=warning))


def _has(node: KubeNode, conditions: list[Condition]) -> bool:
    return all(node.conditions.get(condition.type) == condition for condition in conditions)


def conditions_of(
    fleet: str, node: Node | None, verdict: str, findings: Iterable[Finding]
) -> list[Condition]:
    """Return both conditions. They hold no count, reading or time, so they change only with the findings."""
    gap = "" if verdict == "faulty" else _gap(node, verdict)  # a missed poll must not repeat the fault
    otherwise = "Unknown" if gap else "False"
    bad = verdict in ("faulty", "suspect")
    reason = verdict.capitalize() if bad else "Unmonitored" if gap else "Healthy"
    found = join_names({f.kind if f.device == "node" else f"{f.kind} on {f.device}" for f in findings})
    text = "; ".join(filter(None, [found, gap])) or (verdict if bad else "no significant findings")
    message = text[:500] + _signature(fleet)
    return [
        Condition(FAULTY, "True" if verdict == "faulty" else otherwise, reason, message),
        Condition(SUSPECT, "True" if bad else otherwise, reason, message),
    ]


def is_reported_by(fleet: str, node: KubeNode) -> bool:
    """Return whether the node has conditions from this fleet. A cluster may hold several fleets."""
    return FAULTY in node.conditions and node.conditions[FAULTY].message.endswith(_signature(fleet))


def _signature(fleet: str) -> str:
    return f" (fleet {fleet})"


def _gap(node: Node | None, verdict: str) -> str:
    """Return why a fault could go unseen, or ""."""
    if node is None:
        return "unmonitored: it is no longer enrolled"
    if not node.reachable:
        return "unmonitored: its agent does not answer"
    judged = verdict in ("healthy", "suspect", "faulty")
    return unmonitored(node) or ("" if judged else "unmonitored: its agent sends no telemetry")
