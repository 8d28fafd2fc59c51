"""`gridctl recover` and `gridctl grow`: recover a job that lost a rank, hangs or has diverged."""

from enum import StrEnum
from typing import Annotated, Any

import typer

from gridctl.actions import planning
from gridctl.cli import complete
from gridctl.cli.commands import swap
from gridctl.cli.commands.swap import AssumeDead, JobOption, To, TransportOption
from gridctl.cli.runner import Change, PlanOnly, add_missing_commands, changes, proposes
from gridctl.errors import UsageError
from gridctl.model.plans import Plan

app = typer.Typer(
    no_args_is_help=True,
    help="Recover a job that lost a rank, hangs or diverged.\n\nMake a plan, then run `apply`.",
)


class Source(StrEnum):
    """Sources of a rank's state."""

    standby = "standby"
    slot = "slot"
    memory = "memory"
    disk = "disk"
    remote = "remote"


Job = Annotated[str, typer.Argument(help="Specify the job.", autocompletion=complete.jobs)]
Node = Annotated[str, typer.Argument(help="Specify the node.", autocompletion=complete.nodes)]
From = Annotated[
    Source | None, typer.Option("--from", help="Take the state from this source (default: least loss).")
]
Shrink = Annotated[bool, typer.Option("--shrink", help="Use no spare; other ranks take over the batches.")]
Before = Annotated[
    int | None, typer.Option(min=0, metavar="STEP", help="Go back to the newest state from before this step.")
]
Skip = Annotated[
    str,
    typer.Option(
        metavar="STEPS",
        help='Drop the updates of these steps, such as 31,40, or of "none". Earlier skips stay in the state.',
    ),
]


def _going_back(before: int | None, skip: str) -> dict[str, Any]:
    """Return the fields of a request for these options. Raises `UsageError`."""
    try:
        skips = planning.step_list(skip) if skip else None
    except ValueError as error:
        raise UsageError(f"--skip: {error}") from None
    return {"before_step": -1 if before is None else before, "skips": skips}


@app.command()
@proposes
def rank(change: Change, job: Job, to: To = "", source: From = None, shrink: Shrink = False) -> None:
    """Plan new processes for dead ranks.

    Their node is not cordoned, and a spare on it may take the rank. If no rank died and only connections
    broke, the ranks reconnect.
    """
    change.propose(planning.RECOVER, job, to=to, source=source or "", shrink=shrink)


@app.command()
@proposes
def node(
    change: Change,
    node: Node,
    job: JobOption = "",
    to: To = "",
    source: From = None,
    shrink: Shrink = False,
    assume_dead: AssumeDead = False,
) -> None:
    """Plan to move a node's dead ranks elsewhere and cordon it.

    With --assume-dead it is not cordoned, since its agent cannot be told: cordon it once it is back.
    """
    change.propose(
        planning.REPLACE, node, job=job, to=to, source=source or "", shrink=shrink, assume_dead=assume_dead
    )


@app.command()
@proposes
def device(
    change: Change,
    node: Node,
    gpu: Annotated[int, typer.Argument(min=0, help="Evacuate this GPU, e.g. 1 for gpu:1.")],
    job: JobOption = "",
    to: To = "",
) -> None:
    """Plan the evacuation of one GPU.

    The spare may be on another GPU of the same node, or on another node.
    """
    change.propose(planning.EVACUATE, node, devices=[f"gpu:{gpu}"], job=job, to=to)


@app.command()
@proposes
def rollback(
    change: Change,
    job: Job,
    step: Annotated[
        int | None,
        typer.Option(min=0, help="Roll back to this step (default: the newest). The plan lists the others."),
    ] = None,
    source: From = None,
    to: To = "",
    before: Before = None,
    skip: Skip = "",
) -> None:
    """Plan a rollback of all ranks to a snapshot.

    The ranks keep their processes. Snapshots come from `gridctl snapshot`.
    """
    back = _going_back(before, skip)
    change.propose(
        planning.REWIND, job, to=to, source=source or "", step=-1 if step is None else step, **back
    )


@app.command()
@proposes
def restart(
    change: Change,
    job: Job,
    without: Annotated[
        str, typer.Option(help="Move the ranks off this node, and cordon it.", autocompletion=complete.nodes)
    ] = "",
    to: To = "",
    now: Annotated[bool, typer.Option("--now", help="Do not wait for the job's next checkpoint.")] = False,
    before: Before = None,
    skip: Skip = "",
) -> None:
    """Plan to start all ranks of a job again, inside its allocation.

    The job must run under `gridagent exec --max-restarts N`. Spares replace nodes that are lost. The script
    resumes from its own checkpoint, or from gridctl's; the plan says how much work is lost.
    """
    change.propose(planning.RESTART, job, node=without, to=to, at_once=now, **_going_back(before, skip))


@app.command()
@proposes
def fence(
    change: Change,
    node: Node,
    job: JobOption = "",
    rank: Annotated[
        int | None, typer.Option(min=0, help="Fence only this rank (default: all of the job on the node).")
    ] = None,
) -> None:
    """Plan to fence a frozen process or an unreachable node.

    The job stops waiting for it. If the node responds, the process is killed; otherwise the other ranks
    break their connections. The job is then stalled.
    """
    change.propose(planning.FENCE, node, job=job, rank=-1 if rank is None else rank)


app.command()(swap.apply)
add_missing_commands(app, "recover", planning.VERBS)


@changes("grow a job", dry_run=PlanOnly, detach=True)
def grow(
    change: Change,
    job: Job,
    rank: Annotated[
        int | None, typer.Option(min=0, help="Bring back only this rank (default: one for each spare).")
    ] = None,
    to: To = "",
    transport: TransportOption = None,
) -> None:
    """Give a shrunken job its lost ranks back, on spares. Under auto = "unattended", gridctl does so itself.

    Shows the plan, asks, and follows it to the end. No step is lost. If a spare fails before it trains, the
    job continues as it was. With --yes, a plan that changes more than the order of summation is refused.

    A job with `--nnodes MIN:MAX` writes a checkpoint instead, and restarts at the largest size that fits.
    """
    values = {"rank": -1 if rank is None else rank, "to": to, "transport": str(transport or "")}
    change.plan_and_apply(planning.REGROW, job, _grow_objection, **values)


def _grow_objection(plan: Plan) -> str:
    return "more than the order of summation would differ" if plan.accepts_differences else ""
