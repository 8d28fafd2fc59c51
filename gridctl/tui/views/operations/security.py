"""Which nodes have proven their boot; the tenants, and their escrow keys."""

from operator import attrgetter

from gridctl.actions.attestation import status
from gridctl.actions.tenants import TENANT, tenants
from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.model.cluster.hostlist import compress
from gridctl.model.security.attestation import MODES, Attestation, Attestations
from gridctl.model.security.keys import KeyStatus
from gridctl.model.security.tenants import TenantRow
from gridctl.tui.data.times import utc
from gridctl.tui.views.columns import several
from gridctl.tui.views.operations.base import DetailedList, column

_TONES = {"": "good", "unverified": "blind", "unreachable": "blind"}


class AttestationView(DetailedList):
    """The verdict on each node, those that are not attested first."""

    name, command, kind = "attestation", "gridctl attest status", "tpm"
    neighbours = ("attestation", "doctor")
    none = "No nodes yet: `gridctl enroll NAME` adds one."
    key = attrgetter("node")
    shown = (
        column("node", 14),
        column("state", 13, tone=lambda verdict: _TONES.get(verdict.cause, "bad")),
        column("cause", 13),
        column("why", 30, attrgetter("text"), share=3),
        column(
            "checked", 20, attrgetter("t_unix_s"), text=lambda t_unix_s: utc(t_unix_s) if t_unix_s else "-"
        ),
        column("versions", 12, attrgetter("versions_text"), share=1),
    )

    def fetch(self, client: Client) -> Attestations:
        return status(client)

    def rows_of(self, answer: Attestations) -> list[Attestation]:
        return sorted(answer.nodes, key=attrgetter("attested"))

    def warnings(self, answer: Attestations) -> list[str]:
        return [f"mode {answer.mode}: {MODES[answer.mode]}"] if answer.mode != "require" else []


# Shares are given only on the command line, since a screen may be shared.
class KeysView(DetailedList):
    """Whether each key can be used, and whose shares it waits for."""

    name, command, neighbours = "escrow", "gridctl keys status", ("escrow", "checkpoints")
    none = "No escrow keys: a job's first checkpoint makes one."
    key = attrgetter("tenant")
    shown = (
        column("tenant", 12, share=1),
        column("state", 10, tone=lambda s: "bad" if s.state in ("locked", "unreadable") else ""),
        column("split", 16, share=1),
        column("todo", 12, share=3),
        column("given", 12, text=several),
        column("key", 16),
        column("older", 5, right=True),
    )

    def fetch(self, client: Client) -> list[KeyStatus]:
        return client.request(routes.KEYS)


class TenantsView(DetailedList):
    """Who belongs to each tenant, its nodes and its jobs."""

    name, command, kind, neighbours = "tenants", "gridctl tenant list", TENANT, ("tenants", "spares")
    none = "No tenant is defined: all nodes are shared."
    key = attrgetter("name")
    shown = (
        column("tenant", 12, key, tone=lambda row: "warn" if row.warnings else ""),
        column("who", 16, lambda row: ", ".join(row.who), share=2),
        column("racks", 8, text=several),
        column("nodes", 12, lambda row: compress(row.owns), share=1),
        column("spares", 6, right=True),
        column("jobs", 12, lambda row: list(row.jobs), text=several, share=1),
    )

    def fetch(self, client: Client) -> list[TenantRow]:
        return tenants(client)

    def warnings(self, answer: list[TenantRow]) -> list[str]:
        return [text for row in answer for text in row.warnings]
