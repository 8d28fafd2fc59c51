"""`gridctl reset`: plan and apply a GPU reset or a reboot of an idle node."""

from typing import Annotated

import typer

from gridctl.actions.planning import RESET
from gridctl.cli import complete
from gridctl.cli.commands.swap import IncidentOption, PlanId
from gridctl.cli.context import DryRun
from gridctl.cli.runner import Change, changes, proposes

app = typer.Typer(
    no_args_is_help=True,
    help="Reset a GPU of an idle node, or reboot the node.\n\nRun `plan`, then `apply`.",
)


@app.command()
@proposes
def plan(
    change: Change,
    node: Annotated[str, typer.Argument(help="Specify the node.", autocompletion=complete.nodes)],
    gpu: Annotated[int | None, typer.Option(min=0, help="Reset this GPU, e.g. 1 for gpu:1.")] = None,
    reboot: Annotated[bool, typer.Option("--reboot", help="Reboot the node.")] = False,
    without_evidence: Annotated[
        str, typer.Option(metavar="WHY", help="Do not wait for evidence; record WHY in the journal.")
    ] = "",
    incident: IncidentOption = "",
) -> None:
    """Plan a GPU reset or a reboot; changes nothing.

    Refused if the node is unreachable, or has a rank of any job or a parked spare. The plan lists what
    would be destroyed; a reset cannot be undone. Its first step collects evidence, unless the incident
    already has some, and nothing is reset without it. Planning opens an incident if none is open. The plan
    expires after five minutes.
    """
    if reboot == (gpu is not None):
        raise typer.BadParameter("give either --gpu N or --reboot")
    devices = [] if gpu is None else [f"gpu:{gpu}"]
    change.propose(RESET, node, devices=devices, incident=incident, waiver=without_evidence.strip())


@app.command()
@changes("apply a plan", dry_run=DryRun, detach=True)
def apply(change: Change, plan: PlanId) -> None:
    """Apply a reset plan and follow it; cannot be undone.

    On a terminal, prompts for the node's name and a reason. The run continues after Ctrl-C. The node stays
    cordoned until `gridctl uncordon`.
    """
    change.apply_stored(plan, resets=True)
