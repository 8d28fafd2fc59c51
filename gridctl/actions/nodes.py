"""Actions on nodes that need no plan: evidence, cordons and rehearsals."""

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from gridctl.actions.verb import DISRUPTIVE, REVERSIBLE, Param, Verb
from gridctl.client import routes
from gridctl.model.cluster.hostlist import expand
from gridctl.model.display.live import FleetPicture
from gridctl.model.fleet import Node
from gridctl.model.health.evidence import CollectedEvidence, EvidenceRequest
from gridctl.model.health.node_tests import NodeResult, NodeTestRequest
from gridctl.model.plans import Gate
from gridctl.model.recovery.rehearsals import CONFIRMATION, Rehearsal, RehearsalRequest

if TYPE_CHECKING:
    from gridctl.client.api import Client


def unknown_node(picture: FleetPicture, name: str) -> str:
    """Return why `name` is not a node, or ""."""
    return "" if name in picture.nodes else f"the fleet has no node {name}"


def _cordoned(picture: FleetPicture, name: str) -> str:
    row = picture.nodes.get(name)
    if row is not None and row.state in ("cordoned", "quarantined"):
        return f"{name} is already {row.state}"
    return unknown_node(picture, name)


def _uncordoned(picture: FleetPicture, name: str) -> str:
    row = picture.nodes.get(name)
    if row is not None and row.state not in ("cordoned", "quarantined"):
        return f"{name} is {row.state}, not cordoned"
    return unknown_node(picture, name)


def _collect(client: "Client", name: str, gate: Gate, value: Path) -> CollectedEvidence:
    return client.collect(EvidenceRequest(target=name, folder=str(value.absolute()), who=gate.who))


def _collected(_: str, found: CollectedEvidence) -> str:
    missing = f"{len(found.missing_items)} of {len(found.items)} missing"
    return f"{found.node}: evidence saved to {found.file}; {missing}"


def _rehearse(client: "Client", name: str, gate: Gate, request: RehearsalRequest | None = None) -> Rehearsal:
    return client.request(
        routes.REHEARSAL_START, replace(request or RehearsalRequest(nodes=expand(name)), gate=gate)
    )


def preview_rehearsal(client: "Client", nodes: list[str]) -> Rehearsal:
    """Check that the nodes are idle, and return what `REHEARSE` would do on them."""
    return client.request(routes.REHEARSAL_PREVIEW, RehearsalRequest(nodes=nodes)).rehearsal


COLLECT = Verb(
    "collect",
    "c",
    "node",
    "collect evidence; training is not disturbed",
    REVERSIBLE,
    "collect {name}",
    _collect,
    _collected,
    unknown_node,
    (Param("value", "folder", "--out", parse=Path),),
    reason_label="",
)
CORDON: Verb[Node] = Verb(
    "cordon",
    "o",
    "node",
    "move no rank to it; its own keep training",
    DISRUPTIVE,
    "cordon {name}",
    lambda client, name, gate: client.request(routes.CORDON, gate, name),
    lambda name, _: f"{name}: cordoned",
    _cordoned,
)
UNCORDON: Verb[Node] = Verb(
    "uncordon",
    "u",
    "node",
    "return the repaired node to service",
    DISRUPTIVE,
    "uncordon {name}",
    lambda client, name, gate: client.request(routes.UNCORDON, gate, name),
    lambda name, _: f"{name}: uncordoned",
    _uncordoned,
)
REHEARSE: Verb[Rehearsal] = Verb(
    "rehearse",
    "e",
    "node",
    "try a swap, a kill and a restore on idle nodes",
    DISRUPTIVE,
    "rehearse --nodes {name}",
    _rehearse,
    lambda _, started: f"{started.id} started",
    unknown_node,
    opens="rehearsals",
    together=True,
    confirms=lambda *_: CONFIRMATION,
)
TEST: Verb[list[NodeResult]] = Verb(
    "test",
    "T",
    "node",
    "test idle nodes in pairs; one that fails is quarantined",
    DISRUPTIVE,
    "prove --node {name}",
    lambda client, name, gate: client.request(routes.TEST_NODES, NodeTestRequest(nodes=name, gate=gate)),
    lambda _, results: "\n".join(result.text for result in results),
    unknown_node,
    together=True,
)
STOP: Verb[Rehearsal] = Verb(
    "stop",
    "s",
    "rehearsal",
    "stop the rehearsal and clean up its nodes",
    DISRUPTIVE,
    "rehearse --stop {name}",
    lambda client, name, gate: client.request(routes.REHEARSAL_STOP, gate, name),
    lambda name, stopped: f"{name}: {stopped.state}",
)

VERBS = (COLLECT, CORDON, UNCORDON, REHEARSE, TEST, STOP)
