"""`gridctl swap`: plan and apply the move of a node's ranks to spares."""

from enum import StrEnum
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from gridctl.actions.planning import SWAP
from gridctl.cli import complete
from gridctl.cli.context import DryRun
from gridctl.cli.runner import Change, changes, proposes
from gridctl.model.plans import Plan


class _NodeFirst(TyperGroup):
    """Reads `swap NODE` as `swap now NODE`."""

    def parse_args(self, context: Any, args: list[str]) -> list[str]:
        if args and args[0] not in (*self.commands, "-h", "--help"):
            args = ["now", *args]
        return super().parse_args(context, args)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        node = next(one for one in self.commands["now"].params if one.name == "node")
        return [*super().shell_complete(ctx, incomplete), *node.shell_complete(ctx, incomplete)]


app = typer.Typer(
    cls=_NodeFirst,
    subcommand_metavar="NODE | COMMAND [ARGS]...",
    no_args_is_help=True,
    help="Move a node's ranks to warm spares.\n\n`gridctl swap NODE` plans, shows and asks in one go."
    " To review the plan first, run `plan`, then `apply`.",
)


PlanId = Annotated[str, typer.Argument(help="Specify the plan's ID.", autocompletion=complete.plans)]
ShowPlan = Annotated[bool, typer.Option("--dry-run", help="Only show the plan.")]
To = Annotated[
    str,
    typer.Option(
        help="Use the spare on this node (default: chosen automatically).", autocompletion=complete.nodes
    ),
]
JobOption = Annotated[
    str, typer.Option(help="Select the job, if several run on the node.", autocompletion=complete.jobs)
]
AssumeDead = Annotated[
    bool,
    typer.Option(
        help="Treat an unreachable node as dead. Use only if its job is stalled and you know that no"
        " process of the job is alive there."
    ),
]


class Transport(StrEnum):
    """The values of --transport."""

    tcp = "tcp"
    backend = "backend"


TransportOption = Annotated[
    Transport | None,
    typer.Option(
        help="Send the state over encrypted TCP, or unencrypted through the job's backend (NCCL)."
        " Default: the faster one that the policy allows."
    ),
]
Devices = Annotated[
    list[str] | None,
    typer.Option(help="Move only the ranks on this device, e.g. gpu:1; repeatable."),
]
IncidentOption = Annotated[
    str,
    typer.Option(
        help="Attach the plan to this incident. Default: the node's open incident, or a new one.",
        autocompletion=complete.incidents,
    ),
]
Shadow = Annotated[
    bool | None,
    typer.Option(
        "--via-standby/--no-via-standby",
        help="Make the spare a hot standby first. No state then moves during the pause."
        " Default: whichever delays the job less.",
    ),
]


def _values(
    to: str,
    job: str,
    devices: list[str] | None,
    incident: str,
    assume_dead: bool,
    shadow: bool | None,
    transport: Transport | None,
) -> dict[str, Any]:
    """Return the fields of `Request` for the options that `now` and `plan` share."""
    same = {"to": to, "job": job, "incident": incident, "assume_dead": assume_dead, "shadow": shadow}
    return {**same, "devices": list(devices or ()), "transport": str(transport or "")}


def _objection(plan: Plan) -> str:
    return "the swap would not be bit-identical" if plan.accepts_differences else ""


@app.command()
@changes("swap a node", dry_run=ShowPlan, detach=True)
def now(
    change: Change,
    node: Annotated[str, typer.Argument(help="Move the ranks off this node.", autocompletion=complete.nodes)],
    to: To = "",
    job: JobOption = "",
    device: Devices = None,
    incident: IncidentOption = "",
    assume_dead: AssumeDead = False,
    shadow: Shadow = None,
    transport: TransportOption = None,
) -> None:
    """Plan a swap, show it, ask, and follow it to the end.

    `gridctl swap NODE` is short for this. With --yes, a plan that would not be bit-identical is refused.
    """
    change.plan_and_apply(
        SWAP, node, _objection, **_values(to, job, device, incident, assume_dead, shadow, transport)
    )


@app.command()
@proposes
def plan(
    change: Change,
    node: Annotated[str, typer.Argument(help="Move the ranks off this node.", autocompletion=complete.nodes)],
    to: To = "",
    job: JobOption = "",
    device: Devices = None,
    incident: IncidentOption = "",
    assume_dead: AssumeDead = False,
    shadow: Shadow = None,
    transport: TransportOption = None,
) -> None:
    """Plan a swap; changes nothing.

    Shows which ranks move, what it costs and what may differ. Opens an incident if none is open. The plan
    expires after five minutes.
    """
    change.propose(SWAP, node, **_values(to, job, device, incident, assume_dead, shadow, transport))


@app.command()
@changes("apply a plan", dry_run=DryRun, detach=True)
def apply(change: Change, plan: PlanId) -> None:
    """Apply a plan and follow its run to the end.

    On a terminal, prompts for the name of the node or job, and a reason. The run continues after Ctrl-C.
    """
    change.apply_stored(plan, resets=False)
