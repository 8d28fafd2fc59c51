"""Mirror gridctl's cordons to a scheduler. Each is made only once, so an operator's resume there is kept."""

from functools import partial

from msgspec.structs import replace

from gridctl.control.fleet.state import FleetState
from gridctl.control.scheduler.changes import apply
from gridctl.control.scheduler.interface import Scheduler
from gridctl.journal.state import POLICY
from gridctl.model.cluster.scheduler import ACTIONS, SchedulerNode
from gridctl.model.plans import Gate
from gridctl.model.records import Audit, MirrorAudit
from gridctl.runbook.scheduling import reason_of


def is_due(fleet: FleetState, scheduler: str, name: str) -> bool:
    """Return whether the node's cordon, or its end, has yet to be mirrored."""
    node, drain = fleet.nodes.get(name), fleet.state.drains.get(scheduler, name)
    if not (node and node.reachable and node.status):
        return False
    if node.status.cordon_owner == "gridctl":
        return drain is None or drain.state != "done"
    return drain is not None


async def mirror(fleet: FleetState, scheduler: Scheduler, name: str) -> None:
    """Drain or resume the node, if that is still due once the scheduler has answered."""
    node = await scheduler.node(name)
    if node and is_due(fleet, scheduler.name, name) and (status := fleet.nodes[name].status):
        if status.cordon_owner == "gridctl":
            await _drain(fleet, scheduler, node, status.cordon_reason)
        else:
            await _resume(fleet, scheduler, node)


async def _drain(fleet: FleetState, scheduler: Scheduler, node: SchedulerNode, why: str) -> None:
    runs = [run for run in fleet.state.all_runs() if run.node == node.name]
    who, incident = (runs[-1].who, runs[-1].incident) if runs else (POLICY, "")
    gate = Gate(who=who, reason=f"cordoned: {why}")
    reason, begun = reason_of(who, gate.reason, incident), fleet.state.drains.get(scheduler.name, node.name)
    what, text = ACTIONS[scheduler.name][0], f"{node.name}: no new jobs"
    about = {"node": node.name, "incident": incident, "drain": reason}
    if node.own_reason in (reason, begun and begun.drain):  # made, but not recorded as done
        audit = MirrorAudit(what=what, node=node.name, state="done", drain=node.own_reason, incident=incident)
        fleet.state.write(replace(audit, who=who, reason=gate.reason, text=text))
    elif not (node.why_not_drain or node.own_reason):
        await apply(fleet, what, (text, partial(scheduler.drain, node, who, reason)), gate, about)


async def _resume(fleet: FleetState, scheduler: Scheduler, node: SchedulerNode) -> None:
    drain, what = fleet.state.drains.get(scheduler.name, node.name), ACTIONS[scheduler.name][1]
    assert drain is not None
    about = {"node": node.name, "incident": drain.incident, "drain": ""}
    other = "" if node.own_reason == drain.drain else f"the drain reason of {node.name} has changed"
    if why := node.why_not_resume or other:
        fleet.state.write(Audit(what=what, who=POLICY, state="left", text=why, rest=about))
    else:
        change = f"{node.name}: open for new jobs", partial(scheduler.resume, node)
        await apply(fleet, what, change, Gate(who=POLICY, reason="its cordon was lifted"), about)
