"""`gridctl recover`: a job that has lost a rank, hangs or has diverged goes on; first as a plan."""

from enum import StrEnum
from typing import Annotated

import typer

from gridctl.cli import complete
from gridctl.cli.commands import swap
from gridctl.cli.commands.swap import AssumeDead, OfJob, To, propose
from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.model.plans import ROLLBACK, Request

app = typer.Typer(
    no_args_is_help=True, help="Bring a job on that has lost a rank, hangs or has diverged: plan, then apply."
)


class Source(StrEnum):
    """Of a rank's state."""

    standby = "standby"
    replica = "replica"
    memory = "memory"
    disk = "disk"
    remote = "remote"


Job = Annotated[str, typer.Argument(help="The job.", autocompletion=complete.jobs)]
Node = Annotated[str, typer.Argument(help="The node.", autocompletion=complete.nodes)]
From = Annotated[
    Source | None, typer.Option("--from", help="Where the state comes from; left out, what loses least.")
]
Shrink = Annotated[bool, typer.Option("--shrink", help="Take no spare: other ranks take the batches on.")]


@app.command()
def rank(
    context: typer.Context,
    job: Job,
    to: To = "",
    source: From = None,
    shrink: Shrink = False,
    output: Output = Format.table,
) -> None:
    """Plan new processes for the ranks that have died.

    Their node is not blamed: it is not cordoned, and a spare on it may take the rank. Where nobody has died
    and only connections broke, the ranks connect anew.
    """
    propose(
        context, Request(runbook="recover-rank", job=job, to=to, source=source or "", shrink=shrink), output
    )


@app.command()
def node(
    context: typer.Context,
    node: Node,
    job: OfJob = "",
    to: To = "",
    source: From = None,
    shrink: Shrink = False,
    assume_dead: AssumeDead = False,
    output: Output = Format.table,
) -> None:
    """Plan new processes on other machines for the dead ranks of a node, which is cordoned."""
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
    gpu: Annotated[int, typer.Argument(min=0, help="Its GPU, e.g. 1 for gpu:1.")],
    job: OfJob = "",
    to: To = "",
    output: Output = Format.table,
) -> None:
    """Plan that one GPU is left: for a spare on another GPU of the node, or elsewhere."""
    propose(
        context, Request(runbook="evacuate-device", node=node, devices=[f"gpu:{gpu}"], job=job, to=to), output
    )


@app.command()
def rollback(
    context: typer.Context,
    job: Job,
    step: Annotated[
        int | None, typer.Option(min=0, help="Left out, the newest; the plan names the others.")
    ] = None,
    source: From = None,
    to: To = "",
    output: Output = Format.table,
) -> None:
    """Plan that all ranks go back to a snapshot (`gridctl replicate`). They keep their processes."""
    request = Request(
        runbook=ROLLBACK, job=job, to=to, source=source or "", step=-1 if step is None else step
    )
    propose(context, request, output)


@app.command()
def fence(
    context: typer.Context,
    node: Node,
    job: OfJob = "",
    rank: Annotated[int | None, typer.Option(min=0, help="Left out, all of the job on that node.")] = None,
    output: Output = Format.table,
) -> None:
    """Plan that a job stops waiting for a frozen process, or for a node that is cut off.

    Where the node answers, the process is killed; else the others break their connections. Then the job
    stands.
    """
    propose(context, Request(runbook="fence", node=node, job=job, rank=-1 if rank is None else rank), output)


app.command()(swap.apply)
