"""`gridctl recover`: plan and apply the recovery of a job that lost a rank, hangs or has diverged."""

from enum import StrEnum
from typing import Annotated

import typer

from gridctl.cli import complete
from gridctl.cli.commands import swap
from gridctl.cli.commands.swap import AssumeDead, JobOption, To, propose
from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.model.plans import Request
from gridctl.model.runbooks import RESTART, ROLLBACK

app = typer.Typer(
    no_args_is_help=True,
    help="Recover a job that lost a rank, hangs or diverged.\n\nMake a plan, then run `apply`.",
)


class Source(StrEnum):
    """Sources of a rank's state."""

    standby = "standby"
    replica = "replica"
    memory = "memory"
    disk = "disk"
    remote = "remote"


Job = Annotated[str, typer.Argument(help="Specify the job.", autocompletion=complete.jobs)]
Node = Annotated[str, typer.Argument(help="Specify the node.", autocompletion=complete.nodes)]
From = Annotated[
    Source | None, typer.Option("--from", help="Take the state from this source (default: least loss).")
]
Shrink = Annotated[bool, typer.Option("--shrink", help="Use no spare; other ranks take over the batches.")]


@app.command()
def rank(
    context: typer.Context,
    job: Job,
    to: To = "",
    source: From = None,
    shrink: Shrink = False,
    output: Output = Format.table,
) -> None:
    """Plan new processes for dead ranks.

    Their node is not cordoned, and a spare on it may take the rank. If no rank died and only connections
    broke, the ranks reconnect.
    """
    propose(
        context, Request(runbook="recover-rank", job=job, to=to, source=source or "", shrink=shrink), output
    )


@app.command()
def node(
    context: typer.Context,
    node: Node,
    job: JobOption = "",
    to: To = "",
    source: From = None,
    shrink: Shrink = False,
    assume_dead: AssumeDead = False,
    output: Output = Format.table,
) -> None:
    """Plan to move a node's dead ranks elsewhere and cordon it.

    With --assume-dead it is not cordoned, since its agent cannot be told: cordon it once it is back.
    """
    request = Request(
        runbook="recover-node",
        node=node,
        job=job,
        to=to,
        source=source or "",
        shrink=shrink,
        assume_dead=assume_dead,
    )
    propose(context, request, output)


@app.command()
def device(
    context: typer.Context,
    node: Node,
    gpu: Annotated[int, typer.Argument(min=0, help="Evacuate this GPU, e.g. 1 for gpu:1.")],
    job: JobOption = "",
    to: To = "",
    output: Output = Format.table,
) -> None:
    """Plan the evacuation of one GPU.

    The spare may be on another GPU of the same node, or on another node.
    """
    propose(
        context, Request(runbook="evacuate-device", node=node, devices=[f"gpu:{gpu}"], job=job, to=to), output
    )


@app.command()
def rollback(
    context: typer.Context,
    job: Job,
    step: Annotated[
        int | None,
        typer.Option(min=0, help="Roll back to this step (default: the newest). The plan lists the others."),
    ] = None,
    source: From = None,
    to: To = "",
    output: Output = Format.table,
) -> None:
    """Plan a rollback of all ranks to a snapshot.

    The ranks keep their processes. Snapshots come from `gridctl replicate`.
    """
    request = Request(
        runbook=ROLLBACK, job=job, to=to, source=source or "", step=-1 if step is None else step
    )
    propose(context, request, output)


@app.command()
def restart(
    context: typer.Context,
    job: Job,
    without: Annotated[
        str, typer.Option(help="Move the ranks off this node, and cordon it.", autocompletion=complete.nodes)
    ] = "",
    to: To = "",
    now: Annotated[bool, typer.Option("--now", help="Do not wait for the job's next checkpoint.")] = False,
    output: Output = Format.table,
) -> None:
    """Plan to start all ranks of a job again, inside its allocation.

    The job must run under `gridagent exec --max-restarts N`. Spares replace nodes that are lost. The script
    resumes from its own checkpoint, or from gridctl's; the plan says how much work is lost.
    """
    propose(context, Request(runbook=RESTART, job=job, node=without, to=to, at_once=now), output)


@app.command()
def fence(
    context: typer.Context,
    node: Node,
    job: JobOption = "",
    rank: Annotated[
        int | None, typer.Option(min=0, help="Fence only this rank (default: all of the job on the node).")
    ] = None,
    output: Output = Format.table,
) -> None:
    """Plan to fence a frozen process or an unreachable node.

    The job stops waiting for it. If the node responds, the process is killed; otherwise the other ranks
    break their connections. The job is then stalled.
    """
    propose(context, Request(runbook="fence", node=node, job=job, rank=-1 if rank is None else rank), output)


app.command()(swap.apply)
