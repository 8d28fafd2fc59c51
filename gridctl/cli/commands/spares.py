"""`gridctl spares`: parked processes, and the Slurm jobs that hold them."""

from typing import Annotated

import typer

from gridctl.cli.commands import fleet
from gridctl.cli.commands.slurm import CheckOnly, change
from gridctl.cli.context import Reason, Yes
from gridctl.model.slurm import SlurmRequest

app = typer.Typer()
app.callback(invoke_without_command=True)(fleet.spares)


@app.command()
def hold(
    context: typer.Context,
    count: Annotated[int, typer.Argument(min=1, max=100_000, help="Fill the pool to this many nodes.")],
    per_rack: Annotated[bool, typer.Option("--per-rack", help="Hold that many in each rack.")] = False,
    nodes: Annotated[str, typer.Option(help="Choose only among these nodes: gpu[001-032].")] = "",
    yes: Yes = False,
    reason: Reason = "",
    dry_run: CheckOnly = False,
) -> None:
    """Fill the spare pool from idle nodes.

    Each node gets a Slurm job that parks spares.
    """
    change(
        context,
        "hold",
        SlurmRequest(target=nodes, count=count, per_rack=per_rack),
        reason,
        yes=yes,
        dry_run=dry_run,
    )


@app.command()
def release(
    context: typer.Context,
    nodes: Annotated[str, typer.Argument(help="Release only these nodes (default: all).")] = "",
    yes: Yes = False,
    reason: Reason = "",
    dry_run: CheckOnly = False,
) -> None:
    """Return nodes of the spare pool to Slurm.

    A node whose spare has taken over a rank is kept.
    """
    change(context, "release", SlurmRequest(target=nodes), reason, yes=yes, dry_run=dry_run)
