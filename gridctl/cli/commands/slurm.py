"""`gridctl slurm`: query Slurm, and change it without overriding what operators have set."""

from collections.abc import Sequence
from datetime import datetime
from typing import Annotated, Any

import typer
from msgspec.structs import asdict, replace

from gridctl.actions import slurm
from gridctl.cli.context import Console, node_names
from gridctl.cli.output import Column, Format, attribute_columns, emit, escape, print_notice
from gridctl.cli.page import Output, listing, local_time, present, where_option
from gridctl.cli.runner import Change, changes
from gridctl.client import routes
from gridctl.model.cluster.hostlist import compress
from gridctl.model.cluster.slurm import SlurmRequest
from gridctl.runbook.slurm.drains import is_ours, reason_in_force

app = typer.Typer(no_args_is_help=True, help="Query Slurm; drain, reboot or reserve nodes; signal jobs.")

Nodes = Annotated[str, typer.Argument(help="Select nodes with a Slurm hostlist: gpu[001-032],login1.")]
Incident = Annotated[str, typer.Option(metavar="ID", help="Attach the action to this incident.")]
CheckOnly = Annotated[bool, typer.Option("--dry-run", help="Show what would happen; change nothing.")]
changes_slurm = changes("make changes in Slurm", dry_run=CheckOnly, output=False)
_ON_NODES = ("drain", "resume", "reboot", "shrink", "down", "reserve")

NODES = (
    Column("node", lambda n: n.name),
    Column("state", lambda n: "+".join((n.state.base, *n.state.flags)).lower()),
    *attribute_columns("switches", "block", "gres", "features"),
    Column("owner", lambda n: "gridctl" if is_ours(n) else reason_in_force(n) and n.reason_by),
    Column("reason", lambda n: "; ".join(filter(None, (reason_in_force(n), n.comment))), wraps=True),
)
JOBS = (
    *attribute_columns("id", "name", "user"),
    Column("state", lambda j: j.state.lower()),
    Column("nodes", lambda j: compress(j.nodes)),
    Column("steps", lambda j: [f"{step}:{compress(nodes)}" for step, nodes in j.steps.items()], wraps=True),
)
RESERVATIONS = (
    Column("name", lambda r: r.name),
    Column("nodes", lambda r: compress(r.nodes)),
    Column("start_unix_s", lambda r: r.start_unix_s, local_time),
    Column("end_unix_s", lambda r: r.end_unix_s, local_time),
    Column("flags", lambda r: r.flags),
)


def _add_list_command(
    what: str, route: routes.Route[SlurmRequest, Any], columns: Sequence[Column], text: str
) -> None:
    @app.command(what, help=text)
    def command(
        context: typer.Context,
        where: Annotated[str, where_option(columns)] = "",
        output: Output = Format.table,
    ) -> None:
        found, fallback_note = Console.of(context).controller.request(route, SlurmRequest())
        present(listing(found, columns, f"Slurm has no {what}", where), output)
        if fallback_note:
            print_notice(fallback_note)


def _add_change_command(verb: str, text: str) -> None:
    @app.command(verb, help=text)
    @changes_slurm
    def command(change: Change, nodes: Nodes, incident: Incident = "") -> None:
        send(change, verb, SlurmRequest(target=nodes, incident=incident))


_add_list_command("nodes", routes.SLURM_NODES, NODES, "List Slurm's nodes and who drained them.")
_add_list_command("jobs", routes.SLURM_JOBS, JOBS, "List Slurm's jobs and their steps.")
_add_list_command("reservations", routes.SLURM_RESERVATIONS, RESERVATIONS, "List Slurm's reservations.")
_add_change_command("drain", "Drain nodes. Another person's reason is never overwritten.")
_add_change_command(
    "resume", "Resume nodes that gridctl drained. A node with someone else's note stays drained."
)
_add_change_command("reboot", "Reboot nodes once their jobs end. They stay down until `resume`.")
_add_change_command("shrink", "Remove a vacated node from a running job. This cannot be undone.")


@app.command()
@changes_slurm
def down(
    change: Change,
    node: Annotated[str, typer.Argument(help="Specify one node.")],
    end_job: Annotated[
        list[int] | None, typer.Option(metavar="ID", help="Allow this job to be killed.")
    ] = None,
    incident: Incident = "",
) -> None:
    """Set a node DOWN immediately.

    If that would kill a job that --end-job does not name, lists those jobs and drains the node instead.
    """
    send(change, "down", SlurmRequest(target=node, ends=end_job or [], incident=incident))


def _minutes(text: str) -> int:
    try:
        return slurm.parse_minutes(text)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None


@app.command()
@changes_slurm
def reserve(
    change: Change,
    nodes: Nodes,
    minutes: Annotated[
        int, typer.Option(parser=_minutes, metavar="TIME", help="Reserve for this long: 90 (minutes), 1h30m.")
    ],
    start: Annotated[
        datetime | None,
        typer.Option(
            formats=[slurm.START_FORMAT],
            metavar="TIME",
            help="Set the start, e.g. 2027-01-09T02:00+01:00 (default: now).",
        ),
    ] = None,
    incident: Incident = "",
) -> None:
    """Reserve nodes for maintenance.

    No job starts on them unless it would end before the reservation begins.
    """
    request = SlurmRequest(
        target=nodes, incident=incident, minutes=minutes, start_unix_s=int(start.timestamp()) if start else 0
    )
    send(change, "reserve", request)


@app.command()
@changes_slurm
def unreserve(
    change: Change,
    name: Annotated[str, typer.Argument(help="Specify a name from `gridctl slurm reservations`.")],
    incident: Incident = "",
) -> None:
    """End a reservation that gridctl created."""
    send(change, "unreserve", SlurmRequest(target=name, incident=incident))


@app.command()
@changes_slurm
def signal(
    change: Change,
    job: Annotated[str, typer.Argument(help="Specify the Slurm job ID.")],
    name: Annotated[str, typer.Argument(help="Send this signal: USR1, USR2, HUP, INT, TERM or CONT.")],
    incident: Incident = "",
) -> None:
    """Send a signal to all tasks of a job."""
    send(change, "signal", SlurmRequest(target=job, signal=name, incident=incident))


def send(change: Change, verb: str, request: SlurmRequest) -> None:
    """Preview a change to Slurm, ask for confirmation and apply it."""
    action = slurm.BY_COMMAND[verb]
    if verb in _ON_NODES:
        node_names(request.target or " ")
    change.begin()
    if not change.dry_run:
        if not change.yes:
            print_notice(action.call(change.client, "", **asdict(request))[0])
        request = replace(request, gate=change.confirm(request.name))
    text, fallback_note = action.call(change.client, "", **asdict(request))
    emit(f"{escape(text)}{' (dry run: nothing was changed)' if change.dry_run else ''}\n")
    if fallback_note:
        print_notice(fallback_note)
