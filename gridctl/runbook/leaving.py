"""Name the command that moves ranks off a node, in agreement with the node's incident. Pure."""

from gridctl.assess.decide import LEAVING
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.runs import Incident


def move_command(node: str, incident: Incident | None) -> str:
    """Return `gridctl fix` if the incident recommends the move. Otherwise that would move nothing."""
    if incident and incident.state == "open" and incident.choice.get("action") != "watch":
        wanted = incident.choice.get("wanted") or incident.decision.get("decision")
        if wanted in LEAVING or incident.kind == NODE_DRAINED:
            return f"gridctl fix {incident.id}"
    return f"gridctl swap plan {node}"
