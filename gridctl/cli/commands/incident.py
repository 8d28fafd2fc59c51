"""`gridctl incident`: its subcommands, and the actions on an incident.

An action can be undone, so a person is asked for a reason, but types no name.
"""

import enum
import sys
from typing import Annotated

import typer

from gridctl.actions import incidents
from gridctl.cli import complete
from gridctl.cli.commands import postmortem
from gridctl.cli.commands.incidents import show
from gridctl.cli.commands.postmortem import Id
from gridctl.cli.confirm import who
from gridctl.cli.output import print_notice
from gridctl.cli.runner import Change, changes
from gridctl.model.plans import Gate

#: Above the size limit of a note, so that the controller reports an oversized one.
_READ_BYTES_MAX = 1 << 17
_changes_incident = changes("change an incident", output=False)


class Verdict(enum.StrEnum):
    """An operator's verdict on an incident."""

    true_fault = "true-fault"
    false_alarm = "false-alarm"
    unknown = "unknown"


@changes("change an incident", confirmed=False, output=False)
def note(
    change: Change,
    incident: Id,
    text: Annotated[str, typer.Argument(help="Add this text; with -, read it from stdin.")],
) -> None:
    """Add a note to the incident's timeline."""
    change.check_writable()
    if text == "-":
        text = sys.stdin.buffer.read(_READ_BYTES_MAX).decode(errors="replace")
    change.run(incidents.NOTE, incident, Gate(who=who(), reason=text.strip()))
    print_notice(f"{incident}: note added")


@_changes_incident
def link(
    change: Change,
    incident: Id,
    address: Annotated[str, typer.Argument(metavar="URL", help="Link this address: https://...")],
) -> None:
    """Link a ticket, dashboard or document."""
    change.report(incidents.LINK, incident, change.confirm(None), value=address.strip())


@_changes_incident
def ack(change: Change, incident: Id) -> None:
    """Acknowledge an incident, so that no one else is paged.

    New findings are still added to it.
    """
    change.report(incidents.ACK, incident, change.confirm(None))


@_changes_incident
def assign(
    change: Change, incident: Id, person: Annotated[str, typer.Argument(help="Assign it to this person.")]
) -> None:
    """Assign an incident to a person."""
    change.report(incidents.ASSIGN, incident, change.confirm(None), value=person.strip())


@_changes_incident
def close(
    change: Change,
    incident: Id,
    verdict: Annotated[Verdict, typer.Option("--verdict", help="Record this verdict.")],
) -> None:
    """Close an incident with a verdict.

    Also sets the verdict of an automatically closed incident. Later findings on the node open a new one.
    """
    change.run(incidents.CLOSE, incident, change.confirm(None), value=verdict.name)
    print_notice(f"{incident}: closed, {verdict}")


@_changes_incident
def reopen(change: Change, incident: Id) -> None:
    """Reopen a closed or merged incident."""
    change.report(incidents.REOPEN, incident, change.confirm(None))


@_changes_incident
def merge(
    change: Change,
    incident: Id,
    into: Annotated[
        str, typer.Option("--into", help="Merge into this incident.", autocompletion=complete.incidents)
    ],
) -> None:
    """Merge an incident into another one.

    The merged incident is closed, stays readable and points to the other.
    """
    change.run(incidents.MERGE, incident, change.confirm(None), value=into.strip())
    print_notice(f"{incident}: closed, merged into {into}")


app = typer.Typer(no_args_is_help=True, help="Show, acknowledge, close or report an incident.")
for _command in (show, note, link, ack, assign, close, reopen, merge, *postmortem.VERBS):
    app.command()(_command)
