"""`gridctl kube`: list Kubernetes's nodes and Jobs."""

from typing import Annotated

import typer

from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.client import routes
from gridctl.model.cluster.hostlist import compress

app = typer.Typer(no_args_is_help=True, help="List Kubernetes's nodes and Jobs.")

NODES = (
    Column("node", lambda row: row.node.name),
    *attribute_columns("state", "enrolled"),
    Column("rack", lambda row: row.node.rack),
    Column("gpus", lambda row: row.node.gpus),
    *attribute_columns("jobs", "owner"),
    Column("reason", lambda row: row.reason, wraps=True),
)
JOBS = (
    Column("namespace", lambda row: row.job.namespace),
    Column("name", lambda row: row.job.name),
    Column("state", lambda row: row.job.state.lower()),
    Column("active", lambda row: row.job.active),
    Column("failed", lambda row: row.job.failed),
    Column("training", lambda row: row.training),
    Column("nodes", lambda row: compress(row.nodes), wraps=True),
)


@app.command()
def nodes(
    context: typer.Context, where: Annotated[str, where_option(NODES)] = "", output: Output = Format.table
) -> None:
    """List the cluster's nodes and who cordoned them."""
    found = Console.of(context).controller.request(routes.KUBE_NODES)
    present(listing(found, NODES, "the cluster has no nodes", where), output)


@app.command()
def jobs(
    context: typer.Context, where: Annotated[str, where_option(JOBS)] = "", output: Output = Format.table
) -> None:
    """List the cluster's Jobs and what trains in them."""
    found = Console.of(context).controller.request(routes.KUBE_JOBS)
    present(listing(found, JOBS, "no Jobs in the watched namespaces", where), output)
