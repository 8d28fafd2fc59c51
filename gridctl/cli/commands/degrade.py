"""`gridctl degrade`: keep a slow or hot node in its job, with less load."""

from typing import Annotated

import typer

from gridctl.actions import planning
from gridctl.cli.commands.recover import Job, Node
from gridctl.cli.runner import Change, applies

app = typer.Typer(no_args_is_help=True, help="Reduce a node's work or power instead of swapping it.")

Restore = Annotated[bool, typer.Option("--restore", help="Restore the original setting.")]


@app.command()
@applies
def shares(
    change: Change,
    job: Job,
    rank: Annotated[int | None, typer.Option(min=0, help="Take work from this slow rank.")] = None,
    speed: Annotated[
        float | None,
        typer.Option(min=0.01, max=1, help="Set its speed relative to the others (default: measured)."),
    ] = None,
    restore: Restore = False,
) -> None:
    """Move micro-batches from a slow rank to the others.

    The batch and its gradient do not change.
    """
    if restore != (rank is None):
        raise typer.BadParameter("give either --rank or --restore")
    change.plan_and_apply(planning.DEGRADE, job, rank=-1 if rank is None else rank, speed=speed or 0.0)


@app.command()
@applies
def power(
    change: Change,
    node: Node,
    watts: Annotated[int | None, typer.Option(min=1, max=100_000, help="Set this limit on each GPU.")] = None,
    gpu: Annotated[
        list[int] | None, typer.Option(min=0, help="Limit only this GPU; repeatable (default: all).")
    ] = None,
    restore: Restore = False,
) -> None:
    """Lower the power limit of a node's GPUs.

    Uses NVML, and changes all of the GPUs or none. The agent remembers the old limit.
    """
    if restore != (watts is None):
        raise typer.BadParameter("give either --watts or --restore")
    change.plan_and_apply(
        planning.CAP, node, devices=[f"gpu:{index}" for index in gpu or []], limit_w=watts or 0
    )
