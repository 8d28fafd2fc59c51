"""`gridctl standby` and `gridctl snapshot`: keep a copy of a rank's state in case it dies."""

from typing import Annotated

import typer

from gridctl.actions import planning
from gridctl.cli.commands.recover import Job
from gridctl.cli.commands.swap import To, TransportOption
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output, Watch, fetch_and_present, listing
from gridctl.cli.runner import Change, applies
from gridctl.model.fleet import Spare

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


@app.command()
@applies
def add(change: Change, job: Job, rank: Rank, to: To = "", transport: TransportOption = None) -> None:
    """Make a parked spare the hot standby of a rank.

    It stays bit-identical to the rank at every step. Confirming also authorises the takeover: when the rank
    dies, a running controller acts without asking.
    """
    change.plan_and_apply(planning.STANDBY, job, rank=rank, to=to, transport=str(transport or ""))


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
@applies
def drop(change: Change, job: Job, rank: Rank) -> None:
    """Stop a rank's hot standby and park a spare in its place."""
    change.plan_and_apply(planning.DROP, job, rank=rank)


@applies
def snapshot(
    change: Change,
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
) -> None:
    """Make each rank take snapshots that survive its node.

    Losing a rank whose slots cannot be used then costs at most --every steps, and the job can be rolled
    back.
    """
    change.plan_and_apply(
        planning.REPLICATE, job, every=every, disk_every=disk_every, remote_every=remote_every, keep=keep
    )
