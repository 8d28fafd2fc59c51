"""Add, change and remove tenants."""

from functools import partial
from typing import TYPE_CHECKING, Any

from gridctl.actions.verb import DISRUPTIVE, FLEET, Param, Verb
from gridctl.client import routes
from gridctl.model.plans import Gate
from gridctl.model.security.tenants import TenantRequest, TenantRow

if TYPE_CHECKING:
    from gridctl.client.api import Client

TENANT = "tenant"
_LISTS = (
    Param("users", "users or uids", "--users", required=False),
    Param("accounts", "Slurm accounts", "--accounts", required=False),
    Param("namespaces", "namespaces", "--namespaces", required=False),
    Param("nodes", "nodes", "--nodes", required=False),
    Param("racks", "racks", "--racks", required=False),
    Param("restores_from", "may restore from", "--restores-from", required=False),
)


def tenants(client: "Client") -> list[TenantRow]:
    """Return the tenants, with what they have now."""
    return client.view("tenants", TenantRow)


def _call(
    verb: str,
    client: "Client",
    name: str,
    gate: Gate | None,
    *,
    tenant: str = "",
    drop: bool = False,
    **texts: str,
) -> list[TenantRow]:
    lists = {kind: [w.strip() for w in text.split(",") if w.strip()] for kind, text in texts.items()}
    request = TenantRequest(name=tenant or name, gate=gate, lists=lists, drop=drop)
    return client.request(routes.CHANGE_TENANT, request, verb=verb)


def _preview(verb: str, client: "Client", name: str, _: Gate, **values: Any) -> list[str]:
    _call(verb, client, name, None, **values)
    how = "loses" if values.get("drop") else "gets"
    lines = [f"{how} {param.name}: {values[param.name]}" for param in _LISTS if param.name in values]
    return [*lines, "this applies to running jobs too"]


ADD = Verb(
    "add-tenant",
    "N",
    FLEET,
    "add a tenant",
    DISRUPTIVE,
    "tenant add",
    partial(_call, "add"),
    lambda *_: "the tenant was added",
    params=(Param("tenant", "name"), *_LISTS),
    preview=partial(_preview, "add"),
    views=("tenants",),
    confirms=lambda _, texts: texts.get("tenant", ""),
)
CHANGE = Verb(
    "change-tenant",
    "c",
    TENANT,
    "change it: give it users, nodes and so on, or drop them",
    DISRUPTIVE,
    "tenant change {name}",
    partial(_call, "change"),
    params=(*_LISTS, Param.flag("drop", "drop these", "--drop")),
    preview=partial(_preview, "change"),
)
REMOVE = Verb(
    "remove-tenant",
    "d",
    TENANT,
    "remove it: its nodes become shared",
    DISRUPTIVE,
    "tenant remove {name}",
    partial(_call, "remove"),
    lambda name, _: f"removed tenant {name}; its keys and checkpoints are kept",
)
VERBS = (ADD, CHANGE, REMOVE)
