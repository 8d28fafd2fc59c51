"""`gridctl spares`: parked processes, and the Slurm jobs that hold them."""

from typing import Annotated

import typer

from gridctl.cli.commands import fleet
from gridctl.cli.commands.slurm import changes_slurm, send
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Output, listing, present, where_option
from gridctl.cli.runner import Change
from gridctl.model.cluster.slurm import SlurmRequest
from gridctl.model.recovery.pool import NO_SLOTS, SlotRow

app = typer.Typer()
app.callback(invoke_without_command=True)(fleet.spares)

SLOTS = (
    *attribute_columns("node", "state", "gpus", "user", "job"),
    Column("why", lambda row: row.why, wraps=True),
)


@app.command()
def slots(
    context: typer.Context, where: Annotated[str, where_option(SLOTS)] = "", output: Output = Format.table
) -> None:
    """Show where gridctl keeps spares parked, and why a place is vacant."""
    rows = Console.of(context).controller.view("slots", SlotRow)
    present(listing(rows, SLOTS, NO_SLOTS, where), output)


@app.command()
@changes_slurm
def hold(
    change: Change,
    count: Annotated[int, typer.Argument(min=1, max=100_000, help="Fill the pool to this many nodes.")],
    per_rack: Annotated[bool, typer.Option("--per-rack", help="Hold that many in each rack.")] = False,
    nodes: Annotated[str, typer.Option(help="Choose only among these nodes: gpu[001-032].")] = "",
) -> None:
    """Fill the spare pool from idle nodes.

    Each node gets a Slurm job that parks spares.
    """
    send(change, "hold", SlurmRequest(target=nodes, count=count, per_rack=per_rack))


@app.command()
@changes_slurm
def release(
    change: Change,
    nodes: Annotated[str, typer.Argument(help="Release only these nodes (default: all).")] = "",
) -> None:
    """Return nodes of the spare pool to Slurm.

    A node whose spare has taken over a rank is kept.
    """
    send(change, "release", SlurmRequest(target=nodes))
