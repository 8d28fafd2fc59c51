"""Which checkpoints there are. The stores are asked every time; the journal has what was found of them."""

import asyncio
from typing import Any

from gridagent.wire import Holdings
from gridctl.assess.checkpoints import assemble
from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.model.checkpoints import Catalog, Checkpoint
from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, AgentRefused

#: So many nodes are asked for one object store before it counts as away.
_GATEWAYS = 2


async def catalog_of(fleet: FleetState, name: str) -> Catalog:
    """Of the job that the name begins with; "": of all. What is whole for the first time is journaled."""
    job, nodes, blind = name.partition("@")[0], list(fleet.nodes.values()), []
    buckets: dict[str, list[Node]] = {}
    for node in nodes:
        if not node.reachable:
            blind.append(f"{node.name} does not answer")
        elif node.status and node.status.object_store:
            buckets.setdefault(node.status.object_store, []).append(node)

    async def ask(where: str, among: list[Node]) -> Holdings:
        for node in among:
            try:
                found = await fleet.agents.holdings(node.url, where, job)
            except AgentError as error:
                if isinstance(error, AgentRefused) and error.code == "bad-request":
                    raise Refused(error.code, error.text) from None
                found = Holdings(unread=[str(error)])
            if not found.unread:
                break
        blind.extend(f"{node.name}: {why}" for why in found.unread)
        return Holdings(
            [c for c in found.copies if c.holder == node.name], [f"{node.name}: {f}" for f in found.flaws]
        )

    told = await asyncio.gather(
        *(ask("node", [node]) for node in nodes if node.reachable),
        *(ask("object", among[:_GATEWAYS]) for among in buckets.values()),
    )
    checkpoints = assemble((copy for its in told for copy in its.copies), fleet.ledger.marks)
    for its in checkpoints:
        if its.state == "written" and set(its.tiers) != {"memory"} and its.id not in fleet.ledger.marks.seen:
            note(fleet, its, "written", t_unix_s=its.t_unix_s, parent=its.parent)
    return Catalog(checkpoints, [flaw for its in told for flaw in its.flaws], sorted(blind))


def note(fleet: FleetState, its: Checkpoint, state: str, **more: Any) -> None:
    """Journals what has become of one. Raises `Refused`."""
    about = {"job": its.job, "step": its.step, "path": its.id, "sha256": its.sha256, "state": state}
    fleet.ledger.append("checkpoint", {**about, "bytes": sum(its.bytes.values()), **more})
