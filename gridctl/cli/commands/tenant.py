"""`gridctl tenant`: say whose jobs and nodes are whose."""

from typing import Annotated, Any

import typer

from gridctl.actions.tenants import ADD, CHANGE, REMOVE, tenants
from gridctl.actions.verb import Verb
from gridctl.cli import complete
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, Page, listing, present, to_full_builtins, where_option
from gridctl.cli.runner import Change, changes
from gridctl.errors import Refused
from gridctl.model.cluster.hostlist import compress
from gridctl.model.security.tenants import LISTS, TenantRow

app = typer.Typer(no_args_is_help=True, help="Assign users, accounts, namespaces and nodes to tenants.")

Name = Annotated[str, typer.Argument(help="Specify the tenant.", autocompletion=complete.tenants)]
Users = Annotated[list[str] | None, typer.Option("--users", "--user", help="List Unix users or uids.")]
Accounts = Annotated[list[str] | None, typer.Option("--accounts", "--account", help="List Slurm accounts.")]
Namespaces = Annotated[
    list[str] | None, typer.Option("--namespaces", "--namespace", help="List Kubernetes namespaces.")
]
Nodes = Annotated[list[str] | None, typer.Option("--nodes", "--node", help="List nodes, such as gpu[01-08].")]
Racks = Annotated[list[str] | None, typer.Option("--racks", "--rack", help="List racks.")]
RestoresFrom = Annotated[list[str] | None, typer.Option(help="Let its jobs load these tenants' checkpoints.")]

TENANTS = (
    *attribute_columns("name", "users", "accounts", "namespaces", "racks"),
    Column("nodes", lambda row: compress(row.owns)),
    Column("spares", lambda row: row.spares),
    Column("jobs", lambda row: list(row.jobs), wraps=True),
)
_DETAILS = (
    *TENANTS[:-1],
    Column("restores_from", lambda row: row.restores_from),
    Column("jobs", lambda row: "; ".join(f"{job} ({by})" for job, by in row.jobs.items())),
)


@app.command("list")
def list_(
    context: typer.Context, where: Annotated[str, where_option(TENANTS)] = "", output: Output = Format.table
) -> None:
    """List the tenants, with their nodes, usable spares and jobs."""
    rows = tenants(Console.of(context).controller)
    present(listing(rows, TENANTS, "no tenant is defined: see `gridctl tenant add --help`", where), output)
    _warn(rows)


@app.command()
def show(context: typer.Context, tenant: Name, output: Output = Format.table) -> None:
    """Show a tenant, and why each of its jobs is its own."""
    _warn([_present(tenants(Console.of(context).controller), tenant, output)])


@app.command()
@changes("change a tenant")
def add(
    change: Change,
    tenant: Name,
    users: Users = None,
    accounts: Accounts = None,
    namespaces: Namespaces = None,
    nodes: Nodes = None,
    racks: Racks = None,
    restores_from: RestoresFrom = None,
) -> None:
    """Add a tenant.

    From the first one on, a job's tenant follows from who runs it. Separate several values with commas.
    """
    lists = _texts(users, accounts, namespaces, nodes, racks, restores_from)
    _present(_call(change, ADD, tenant, **lists), tenant, change.output)


@app.command("change")
@changes("change a tenant")
def change_(
    change: Change,
    tenant: Name,
    drop: Annotated[bool, typer.Option("--drop", help="Take away what is listed.")] = False,
    users: Users = None,
    accounts: Accounts = None,
    namespaces: Namespaces = None,
    nodes: Nodes = None,
    racks: Racks = None,
    restores_from: RestoresFrom = None,
) -> None:
    """Give a tenant more users, nodes and so on, or drop some.

    This applies to running jobs too.
    """
    lists = _texts(users, accounts, namespaces, nodes, racks, restores_from)
    _present(_call(change, CHANGE, tenant, drop=drop, **lists), tenant, change.output)


@app.command()
@changes("change a tenant", output=False)
def remove(change: Change, tenant: Name) -> None:
    """Remove a tenant; its nodes become shared.

    Its keys and checkpoints are kept.
    """
    print_notice(REMOVE.result(tenant, _call(change, REMOVE, tenant)))


def _texts(*options: list[str] | None) -> dict[str, str]:
    return {kind: ",".join(words) for kind, words in zip(LISTS, options, strict=True) if words}


def _call(change: Change, verb: Verb[list[TenantRow]], name: str, **values: Any) -> list[TenantRow]:
    _warn(rows := change.run(verb, name, **values))
    return rows


def _present(rows: list[TenantRow], name: str, output: Format) -> TenantRow:
    if (row := next((row for row in rows if row.name == name), None)) is None:
        raise Refused("unknown-tenant", f"no tenant {name[:80]!a} is defined: see `gridctl tenant list`")
    present(Page(to_full_builtins(row), _DETAILS, [row], vertical=True), output)
    return row


def _warn(rows: list[TenantRow]) -> None:
    for text in dict.fromkeys(text for row in rows for text in row.warnings):
        print_notice(f"warning: {text}")
