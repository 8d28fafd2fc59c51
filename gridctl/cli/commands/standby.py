"""`gridctl standby` and `gridctl replicate`: keep a copy of a rank's state in case it dies."""

from typing import Annotated

import typer

from gridctl.actions import planning
from gridctl.actions.verb import Verb
from gridctl.cli import job_names
from gridctl.cli.commands.recover import Job
from gridctl.cli.commands.swap import To, TransportOption, plan_page, propose
from gridctl.cli.confirm import check_can_confirm, who
from gridctl.cli.context import Console, Reason, Yes
from gridctl.cli.follow import confirm_and_apply
from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output, Watch, fetch_and_present, listing
from gridctl.model.fleet import Spare
from gridctl.model.plans import Gate, Request

app = typer.Typer(
    no_args_is_help=True,
    help="Add, list or drop hot standbys.\n\n"
    "A hot standby is a spare that follows a rank and takes over when it dies.",
)

STANDBYS = (
    Column("job", lambda s: s.following.job),
    Column("rank", lambda s: s.following.rank),
    Column("node", lambda s: s.node),
    Column("state", lambda s: s.following.state if s.state == "standby" else s.state),
    Column("why", lambda s: s.why or s.following.why, wraps=True),
)

Rank = Annotated[int, typer.Argument(min=0, help="Specify the rank.")]
PlanOnly = Annotated[bool, typer.Option("--dry-run", help="Show the plan and its cost; change nothing.")]


@app.command()
def add(
    context: typer.Context,
    job: Job,
    rank: Rank,
    to: To = "",
    transport: TransportOption = None,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """Make a parked spare the hot standby of a rank.

    It stays bit-identical to the rank at every step. Confirming also authorises the takeover: when the rank
    dies, a running controller acts without asking.
    """
    way = transport.value if transport else ""
    plan_and_apply(
        context,
        planning.STANDBY,
        job,
        reason,
        output,
        yes=yes,
        dry_run=dry_run,
        rank=rank,
        to=to,
        transport=way,
    )


@app.command("list")
def list_(context: typer.Context, output: Output = Format.table, watch: Watch = False) -> None:
    """List hot standbys and their state.

    The state is copying, hot, or orphaned (it no longer receives anything from its rank).
    """
    controller = Console.of(context).controller

    def standbys() -> list[Spare]:
        return [
            spare for spare in controller.view("spares", Spare) if spare.following and spare.following.standby
        ]

    fetch_and_present(
        standbys,
        lambda found: listing(found, STANDBYS, "no hot standbys: `gridctl standby add JOB RANK` adds one"),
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
    """Stop a rank's hot standby and park a spare in its place."""
    plan_and_apply(context, planning.DROP, job, reason, output, yes=yes, dry_run=dry_run, rank=rank)


def replicate(
    context: typer.Context,
    job: Job,
    every: Annotated[
        int,
        typer.Option(min=0, metavar="STEPS", help="Snapshot to local and buddy memory this often; 0 stops."),
    ],
    disk_every: Annotated[
        int, typer.Option(min=0, metavar="STEPS", help="Also write to the node's disk this often.")
    ] = 0,
    remote_every: Annotated[
        int, typer.Option(min=0, metavar="STEPS", help="Also write to the remote store this often.")
    ] = 0,
    keep: Annotated[int, typer.Option(min=2, help="Keep this many on disk and in the remote store.")] = 4,
    yes: Yes = False,
    reason: Reason = "",
    dry_run: PlanOnly = False,
    output: Output = Format.table,
) -> None:
    """Make each rank take snapshots that survive its node.

    Losing a rank that has no replica (FSDP2) then costs at most --every steps, and the job can be rolled
    back.
    """
    cadence = {"every": every, "disk_every": disk_every, "remote_every": remote_every, "keep": keep}
    plan_and_apply(context, planning.REPLICATE, job, reason, output, yes=yes, dry_run=dry_run, **cadence)


def plan_and_apply(
    context: typer.Context,
    verb: Verb[Request],
    name: str,
    reason: str,
    form: Format,
    *,
    yes: bool,
    dry_run: bool,
    **values: object,
) -> None:
    """Plan, confirm and run a runbook that moves no rank, in one command."""
    console = Console.of(context)
    if not dry_run:
        console.require_writable("apply a plan")
        check_can_confirm(yes=yes, reason=reason)
    if "job" in context.params:  # else the name is a node's
        name = job_names.resolve(console, name, yes=yes and not dry_run)
    request = verb.call(console.controller, name, Gate(who=who()), **values)
    if dry_run:
        propose(context, request, form, dry_run=True)
        return
    plan = console.controller.plan(request)
    confirm_and_apply(
        console, plan.id, plan.runbook, plan_page, reason, form, yes=yes, dry_run=False, detach=False
    )
