"""Turn a node's verdict and findings into node conditions. Pure.

There are two conditions because node healers match on type and status alone, and must not take a suspect
node for a faulty one. As in node-problem-detector, True is the bad state.
"""

from collections.abc import Iterable

from gridctl.model.cluster.kubernetes import Condition, KubeNode
from gridctl.model.fleet import Node, join_names, unmonitored
from gridctl.model.health.findings import Finding

FAULTY, SUSPECT = "GridctlFaulty", "GridctlSuspect"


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
