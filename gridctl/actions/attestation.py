"""Verify nodes, record their reference values, and forget a replaced TPM."""

from typing import TYPE_CHECKING

from gridctl.actions.nodes import unknown_node
from gridctl.actions.verb import DISRUPTIVE, REVERSIBLE, Verb
from gridctl.client import routes
from gridctl.errors import Refused
from gridctl.model.plans import Gate
from gridctl.model.security.attestation import (
    BASELINE,
    Attestations,
    Baseline,
    BaselineApproval,
    Reference,
    Selection,
)

if TYPE_CHECKING:
    from gridctl.client.api import Client


def status(client: "Client", nodes: str = "") -> Attestations:
    """Return the current verdicts."""
    return client.request(routes.ATTESTATIONS, Selection(nodes=nodes))


def verify(client: "Client", nodes: str) -> Attestations:
    """Return the verdicts on fresh quotes."""
    return client.request(routes.ATTEST, Selection(nodes=nodes))


def measure(client: "Client", nodes: str) -> Baseline:
    """Return the reference values that the nodes lack."""
    return client.request(routes.MEASURE_BASELINE, Selection(nodes=nodes))


def save(client: "Client", references: list[Reference], gate: Gate) -> str:
    """Add reference values to policy.toml."""
    return client.request(routes.SAVE_BASELINE, BaselineApproval(references=references, gate=gate))


def _record(client: "Client", nodes: str, gate: Gate) -> str:
    found = measure(client, nodes)
    if found.failed:
        raise Refused("not-attested", f"{found.failed[0].node}: {found.failed[0].text}")
    return save(client, found.references, gate) if found.references else "; ".join(found.notes())


VERIFY = Verb(
    "attest",
    "v",
    "tpm",
    "verify: judge a fresh quote",
    REVERSIBLE,
    "attest verify {name}",
    lambda client, name, _: verify(client, name),
    lambda _, found: "\n".join(f"{one.node} is {one.state}: {one.text}" for one in found.nodes),
    unknown_node,
    reason_label="",
)
RECORD = Verb(
    "baseline",
    "b",
    "tpm",
    "baseline: accept its present boot as good",
    DISRUPTIVE,
    "attest baseline {name} --save",
    _record,
    lambda _, text: text,
    unknown_node,
    preview=lambda client, name, _: measure(client, name).notes(),
    confirms=lambda *_: BASELINE,
)
FORGET = Verb(
    "forget",
    "x",
    "tpm",
    "forget its TPM: the board was replaced",
    DISRUPTIVE,
    "attest forget {name}",
    lambda client, name, gate: client.request(routes.FORGET_TPM, gate, name),
    lambda _, text: text,
)
VERBS = (VERIFY, RECORD, FORGET)
