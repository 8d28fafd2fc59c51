"""`gridctl standby` and `gridctl replicate`: what keeps a rank's state before it dies."""

from typing import Annotated

import typer
from msgspec.structs import replace

from gridagent.wire import Cadence
from gridctl.cli.commands.recover import Job
from gridctl.cli.commands.swap import To, plan_page, propose
from gridctl.cli.confirm import refuse_unaskable, who
from gridctl.cli.context import Console, Reason, Yes
from gridctl.cli.follow import carry_out
from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output, Watch, listing, read
from gridctl.model.fleet import Spare
from gridctl.model.plans import Request

app = typer.Typer(
    no_args_is_help=True, help="Hot standbys: spares that follow a rank, and take over when it dies."
)

STANDBYS = (
    Column("job", lambda s: s.following.job),
    Column("rank", lambda s: s.following.rank),
    Column("node", lambda s: s.node),
    Column("state", lambda s: s.following.state if s.state == "standby" else s.state),
    Column("why", lambda s: s.why or s.following.why, wraps=True),
)

Rank = Annotated[int, typer.Argument(min=0, help="Its rank.")]
PlanOnly = Annotated[bool, typer.Option("--dry-run", help="Show the plan with its cost; do nothing.")]


@app.command()
def add(
    context: typer.Context,
    job: Job,
    rank: Rank,
    to: To = "",
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """Let a parked spare follow a rank, equal to the bit at every step.

    Confirming it arms the take-over: when the rank dies, a controller that runs asks nobody.
    """
    plan_and_apply(
        context,
        Request(runbook="standby-add", job=job, rank=rank, to=to),
        reason,
        output,
        yes=yes,
        dry_run=dry_run,
    )


@app.command("list")
def list_(context: typer.Context, output: Output = Format.table, watch: Watch = False) -> None:
    """Which ranks have one: copying, hot, or orphaned (it hears nothing of its rank any more)."""
    controller = Console.of(context).controller

    def standbys() -> list[Spare]:
        return [its for its in controller.view("spares", Spare) if its.following and its.following.standby]

    read(
        standbys,
        lambda found: listing(found, STANDBYS, "no standby: gridctl standby add JOB RANK"),
        output,
        watch,
    )


@app.command()
def drop(
    context: typer.Context,
    job: Job,
    rank: Rank,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """End a rank's standby, and park a spare in its place."""
    plan_and_apply(
        context, Request(runbook="standby-drop", job=job, rank=rank), reason, output, yes=yes, dry_run=dry_run
    )


def replicate(
    context: typer.Context,
    job: Job,
    every: Annotated[
        int, typer.Option(min=0, metavar="STEPS", help="Into memory, here and on a buddy; 0 ends it.")
    ],
    disk_every: Annotated[int, typer.Option(min=0, metavar="STEPS", help="Also onto the node's disk.")] = 0,
    remote_every: Annotated[
        int, typer.Option(min=0, metavar="STEPS", help="Also into the remote store.")
    ] = 0,
    keep: Annotated[int, typer.Option(min=2, help="So many stay on disk and in the remote store.")] = 4,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """Let every rank of a job take snapshots that outlive its node.

    A death without replica (FSDP2) then costs at most --every steps, and the job can be rolled back.
    """
    request = Request(runbook="replicate", job=job, cadence=Cadence(every, disk_every, remote_every, keep))
    plan_and_apply(context, request, reason, output, yes=yes, dry_run=dry_run)


def plan_and_apply(
    context: typer.Context, request: Request, reason: str, form: Format, *, yes: bool, dry_run: bool
) -> None:
    """A runbook that moves no rank: its plan, the gate and its run in one command."""
    if dry_run:
        propose(context, request, form)
        return
    console = Console.of(context)
    console.may_act("apply a plan")
    refuse_unaskable(yes=yes, reason=reason)
    plan = console.controller.plan(replace(request, who=who()))
    carry_out(console, plan.id, plan.runbook, plan_page, reason, form, yes=yes, dry_run=False, detach=False)
