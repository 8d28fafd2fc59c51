"""Find the nodes that await repair.

A fault's incident closes once its jobs are safe, so that nobody is paged for it any more. The node stays open
work until it is back in service. That work is no incident, so no route or escalation can page for it.
"""

from gridagent.wire.rehearsal import is_rehearsal
from gridctl.control.fleet.known import KnownFleet
from gridctl.model.display.digest import Repair
from gridctl.model.runs import Incident


def awaiting_repair(fleet: KnownFleet) -> dict[str, Incident]:
    """Return node -> the closed incident of the fault for which the node is still cordoned."""
    state, found = fleet.state, {}
    for name, fault in state.incidents.handling.last_fault_of.items():
        node = fleet.nodes.get(name)
        if not (node and node.status and node.status.cordoned and state.record.unrepaired(name)):
            continue
        if name in state.maintenance.cases:  # a quarantine has its own ticket
            continue
        incident = state.incidents.get(fault.incident)
        if incident and incident.state == "closed":
            found[name] = incident
    return dict(sorted(found.items()))


def list_repairs(fleet: KnownFleet, job: str = "", tenant: str = "") -> list[Repair]:
    """Return the nodes that await repair: of one job's faults, of one tenant's, or by default all."""
    return [
        Repair(t_unix_s=incident.opened_unix_s, node=name, incident=incident.id, title=incident.title)
        for name, incident in awaiting_repair(fleet).items()
        if job in ("", incident.job) and tenant in ("", incident.tenant) and not is_rehearsal(incident.job)
    ]
