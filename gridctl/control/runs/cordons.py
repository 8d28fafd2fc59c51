"""Cordon and uncordon a node at an operator's request."""

from msgspec.structs import replace

from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.model.plans import Gate
from gridctl.model.records import Audit
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node

DEADLINE_S = 15.0


async def cordon(fleet: KnownFleet, ops: Operations, name: str, gate: Gate) -> Node:
    """Cordon a node and return its new state. Raises `Refused`; an existing cordon is never replaced."""
    gates.check_confirmed(name, gate)
    node = await _reachable(fleet, name)
    if node.status and node.status.cordoned:
        raise Refused("not-now", f"{name} is already cordoned: {node.status.cordon_reason}")
    gates.check_no_other_run(name, "", fleet.state.open_runs())  # its undo would lift this cordon
    return await _change(
        fleet, ops, node, gate, Audit(what="cordon"), {"reason": f"{gate.reason} ({gate.who})"}
    )


async def uncordon(fleet: KnownFleet, ops: Operations, name: str, gate: Gate, *, repaired: bool) -> Node:
    """Uncordon a node and return its new state. Raises `Refused`, e.g. while it is in quarantine.

    Only gridctl's own cordon is lifted; the agent refuses any other with `not-owner`.
    With `repaired`, a node that had a fault counts as repaired, and so as more likely to have another.
    """
    gates.check_confirmed(name, gate)
    if case := fleet.state.maintenance.cases.get(name):
        raise Refused(
            "not-now", f"{name} is in quarantine ({case.reason}); use `gridctl quarantine return {name}`"
        )
    node = await _reachable(fleet, name)
    if node.status and not node.status.cordoned:
        raise Refused("not-now", f"{name} is not cordoned: there is nothing to lift")
    gates.check_no_other_run(name, "", fleet.state.open_runs())
    op = node.status.running_op if node.status else ""
    # Like `check_no_other_run`, for maintenances.
    if op.partition(".")[0] in fleet.state.maintenance.maintenances:
        raise Refused("busy", f"{op} is running on {name}; wait until it finishes")
    repaired = repaired and fleet.state.record.unrepaired(name)
    return await _change(fleet, ops, node, gate, Audit(what="uncordon", rest={"repaired": repaired}), {})


async def _change(
    fleet: KnownFleet, ops: Operations, node: Node, gate: Gate, audit: Audit, args: dict[str, str]
) -> Node:
    name, user = node.name, fleet.state.new_id("u")
    async with ops.leased(user, [name]):
        fleet.state.write(replace(audit, node=name, who=gate.who, reason=gate.reason))
        await ops.run(to_node(node, f"node.{audit.what}", "", args, DEADLINE_S), gate.who, user)
    return (await fleet.poll.poll_now({name}))[name]


async def _reachable(fleet: KnownFleet, name: str) -> Node:
    node = (await fleet.poll.poll_now({name})).get(name)
    if node is None:
        raise Refused("unknown-node", f"the fleet has no node {name!r}; `gridctl nodes` lists them")
    if not node.reachable or node.status is None:
        raise Refused("node-unreachable", f"{name} does not answer ({node.error}): unknown, not failed")
    return node
