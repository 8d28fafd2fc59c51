"""`gridctl reset`: plan and apply a GPU reset or a reboot of an idle node."""

from typing import Annotated

import typer

from gridctl.cli import complete
from gridctl.cli.commands.swap import plan_page, propose
from gridctl.cli.context import Console, DryRun, Reason, Yes
from gridctl.cli.follow import Detach, PlanId, confirm_and_apply
from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.model.plans import Request

app = typer.Typer(
    no_args_is_help=True,
    help="Reset a GPU of an idle node, or reboot the node.\n\nRun `plan`, then `apply`.",
)


@app.command()
def plan(
    context: typer.Context,
    node: Annotated[str, typer.Argument(help="Specify the node.", autocompletion=complete.nodes)],
    gpu: Annotated[int | None, typer.Option(min=0, help="Reset this GPU, e.g. 1 for gpu:1.")] = None,
    reboot: Annotated[bool, typer.Option("--reboot", help="Reboot the node.")] = False,
    without_evidence: Annotated[
        str, typer.Option(metavar="WHY", help="Do not wait for evidence; record WHY in the journal.")
    ] = "",
    incident: Annotated[
        str,
        typer.Option(
            help="Attach the plan to this incident. Default: the node's open incident, or a new one.",
            autocompletion=complete.incidents,
        ),
    ] = "",
    output: Output = Format.table,
) -> None:
    """Plan a GPU reset or a reboot; changes nothing.

    Refused if the node is unreachable, or has a rank of any job or a parked spare. The plan lists what
    would be destroyed; a reset cannot be undone. Its first step collects evidence, unless the incident
    already has some, and nothing is reset without it. Planning opens an incident if none is open. The plan
    expires after five minutes.
    """
    if reboot == (gpu is not None):
        raise typer.BadParameter("give either --gpu N or --reboot")
    request = Request(
        node=node,
        devices=[] if gpu is None else [f"gpu:{gpu}"],
        incident=incident,
        runbook="reset",
        waiver=without_evidence.strip(),
    )
    propose(context, request, output)


@app.command()
def apply(
    context: typer.Context,
    plan: PlanId,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: DryRun = False,
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Apply a reset plan and follow it; cannot be undone.

    On a terminal, prompts for the node's name and a reason. The run continues after Ctrl-C. The node stays
    cordoned until `gridctl uncordon`.
    """
    console = Console.of(context)
    confirm_and_apply(
        console, plan, "reset", plan_page, reason, output, yes=yes, dry_run=dry_run, detach=detach
    )
