"""`gridctl spares`: parked processes, and the jobs of Slurm that hold them."""

from typing import Annotated

import typer

from gridctl.cli.commands import fleet
from gridctl.cli.commands.slurm import CheckOnly, change
from gridctl.cli.context import Reason, Yes
from gridctl.model.slurm import SlurmWish

app = typer.Typer()
app.callback(invoke_without_command=True)(fleet.spares)


@app.command()
def hold(
    context: typer.Context,
    count: Annotated[int, typer.Argument(min=1, max=100_000, help="Nodes that the pool is to have.")],
    per_rack: Annotated[bool, typer.Option("--per-rack", help="So many in each rack.")] = False,
    nodes: Annotated[str, typer.Option(help="Only among these: gpu[001-032].")] = "",
    yes: Yes = False,
    reason: Reason = "",
    dry_run: CheckOnly = False,
) -> None:
    """Fill the pool up: on idle nodes, a job of Slurm each that parks spares."""
    change(
        context,
        "hold",
        SlurmWish(target=nodes, count=count, per_rack=per_rack),
        reason,
        yes=yes,
        dry_run=dry_run,
    )


@app.command()
def release(
    context: typer.Context,
    nodes: Annotated[str, typer.Argument(help="Left out, all.")] = "",
    yes: Yes = False,
    reason: Reason = "",
    dry_run: CheckOnly = False,
) -> None:
    """Give nodes of the pool back to Slurm. One whose spare has taken a rank stays."""
    change(context, "release", SlurmWish(target=nodes), reason, yes=yes, dry_run=dry_run)
