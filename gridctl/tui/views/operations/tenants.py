"""The tenants."""

from operator import attrgetter

from gridctl.actions.tenants import TENANT, tenants
from gridctl.client.api import Client
from gridctl.model.cluster.hostlist import compress
from gridctl.model.security.tenants import TenantRow
from gridctl.tui.views.columns import several
from gridctl.tui.views.operations.base import DetailedList, column


class TenantsView(DetailedList):
    """Who belongs to each tenant, its nodes and its jobs."""

    name, command, kind, neighbours = "tenants", "gridctl tenant list", TENANT, ("tenants", "spares")
    none = "No tenant is defined: all nodes are shared."
    key = attrgetter("name")
    shown = (
        column("tenant", 12, key, tone=lambda row: "warn" * bool(row.warnings)),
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
