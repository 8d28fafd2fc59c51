"""`gridctl degrade`: a node that is slow or hot stays in its job, and does less."""

from typing import Annotated

import typer

from gridctl.cli.commands.recover import Job, Node
from gridctl.cli.commands.standby import PlanOnly, plan_and_apply
from gridctl.cli.context import Reason, Yes
from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.model.plans import Request

app = typer.Typer(no_args_is_help=True, help="Between healthy and swapped: less work, or less power.")

Restore = Annotated[bool, typer.Option("--restore", help="As it was before.")]


@app.command()
def shares(
    context: typer.Context,
    job: Job,
    rank: Annotated[int | None, typer.Option(min=0, help="The slow one.")] = None,
    speed: Annotated[
        float | None, typer.Option(min=0.01, max=1, help="Its speed, 1 being the others'; else as measured.")
    ] = None,
    restore: Restore = False,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """Move micro-batches from a slow rank to the others. The batch and its gradient stay what they are."""
    if restore != (rank is None):
        raise typer.BadParameter("give either --rank or --restore")
    request = Request(runbook="shares", job=job, rank=-1 if rank is None else rank, speed=speed or 0.0)
    plan_and_apply(context, request, reason, output, yes=yes, dry_run=dry_run)


@app.command()
def power(
    context: typer.Context,
    node: Node,
    watts: Annotated[int | None, typer.Option(min=1, max=100_000, help="For each GPU.")] = None,
    gpu: Annotated[list[int] | None, typer.Option(min=0, help="May be repeated; left out, all.")] = None,
    restore: Restore = False,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """Lower the power limit of a node's GPUs through NVML, all or none. The agent remembers the old one."""
    if restore != (watts is None):
        raise typer.BadParameter("give either --watts or --restore")
    devices = [f"gpu:{index}" for index in gpu or []]
    request = Request(runbook="power-cap", node=node, devices=devices, limit_w=watts or 0)
    plan_and_apply(context, request, reason, output, yes=yes, dry_run=dry_run)
