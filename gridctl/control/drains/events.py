"""Tell whoever drains a Kubernetes node why that waits: `kubectl drain` names only the disruption budget."""

from gridctl.control.fleet.state import FleetState
from gridctl.model.cluster.scheduler import KUBERNETES
from gridctl.ports.kubernetes import reports

REASON = "GridctlDrainWaits"


class DrainEvents:
    """Posts the newest note of a drain's incident as an event of its node."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self._posted: dict[str, int] = {}  #: incident -> the note's place in the journal

    async def tick(self) -> None:
        """Raises like `Kube`."""
        fleet = self._fleet
        drains = [d for d in fleet.state.waiting_drains.by_node.values() if d.scheduler == KUBERNETES]
        self._posted = {d.incident: self._posted.get(d.incident, 0) for d in drains}
        for drain in drains:
            incident, node = fleet.state.incidents.get(drain.incident), fleet.kubernetes.nodes.get(drain.node)
            if not (incident and node) or fleet.read_only:
                continue
            note = next((entry for entry in reversed(incident.timeline) if entry.kind == "note"), None)
            is_moving = not set(incident.runs).isdisjoint(fleet.state.unfinished_runs())
            if note and note.seq != self._posted[drain.incident] and not is_moving:
                text = f"{note.what[:900]}. See `gridctl incident show {incident.id}`"
                event = reports.event_about(
                    node, REASON, text, warning=True, occasion=f"{incident.id} {note.seq}"
                )
                fleet.check_may_act()
                await reports.post_event(fleet.kubernetes.client, event)
                self._posted[drain.incident] = note.seq
