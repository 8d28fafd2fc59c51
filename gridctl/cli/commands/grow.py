"""`gridctl grow`: give the ranks that a shrunken job runs without to spares."""

from typing import Annotated

import typer

from gridctl.cli.commands.recover import Job
from gridctl.cli.commands.standby import PlanOnly
from gridctl.cli.commands.swap import To, TransportOption, plan_and_move
from gridctl.cli.confirm import who
from gridctl.cli.context import Reason, Yes
from gridctl.cli.follow import Detach
from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.model.plans import Request
from gridctl.model.runbooks import GROW


def grow(
    context: typer.Context,
    job: Job,
    rank: Annotated[
        int | None, typer.Option(min=0, help="Bring back only this rank (default: one for each spare).")
    ] = None,
    to: To = "",
    transport: TransportOption = None,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Give a shrunken job its lost ranks back, on spares.

    Shows the plan, asks, and follows it to the end. No step is lost. If a spare fails before it trains, the
    job continues as it was. With --yes, a plan that changes more than the order of summation is refused.
    """
    request = Request(
        runbook=GROW,
        job=job,
        rank=-1 if rank is None else rank,
        to=to,
        transport=transport.value if transport else "",
        who=who(),
    )
    plan_and_move(context, request, reason, output, yes=yes, dry_run=dry_run, detach=detach)
