"""`gridctl incident note|link|ack|assign|close|reopen|merge`: operator actions on an incident."""

import enum
import sys
from typing import Annotated

import typer

from gridctl.actions import incidents
from gridctl.actions.verb import Verb
from gridctl.cli import complete
from gridctl.cli.confirm import check_can_confirm, prompt_line, who
from gridctl.cli.context import Console, Reason, Yes
from gridctl.cli.output import print_notice
from gridctl.model.plans import Gate
from gridctl.model.runs import Incident

Id = Annotated[
    str, typer.Argument(metavar="ID", help="Specify the incident.", autocompletion=complete.incidents)
]

#: Above the size limit of a note, so that the controller reports an oversized one.
_READ_BYTES_MAX = 1 << 17


class Verdict(enum.StrEnum):
    """An operator's verdict on an incident."""

    true_fault = "true-fault"
    false_alarm = "false-alarm"
    unknown = "unknown"


def note(
    context: typer.Context,
    incident: Id,
    text: Annotated[str, typer.Argument(help="Add this text; with -, read it from stdin.")],
) -> None:
    """Add a note to the incident's timeline."""
    console = _writable_console(context)
    if text == "-":
        text = sys.stdin.buffer.read(_READ_BYTES_MAX).decode(errors="replace")
    incidents.NOTE.call(console.controller, incident, Gate(who=who(), reason=text.strip()))
    print_notice(f"{incident}: note added")


def link(
    context: typer.Context,
    incident: Id,
    address: Annotated[str, typer.Argument(metavar="URL", help="Link this address: https://...")],
    yes: Yes = False,
    reason: Reason = "",
) -> None:
    """Link a ticket, dashboard or document."""
    _act(context, incident, incidents.LINK, yes, reason, address)
    print_notice(f"{incident}: linked")


def ack(context: typer.Context, incident: Id, yes: Yes = False, reason: Reason = "") -> None:
    """Acknowledge an incident, so that no one else is paged.

    New findings are still added to it.
    """
    found = _act(context, incident, incidents.ACK, yes, reason)
    print_notice(f"{incident}: acknowledged by {found.acked_by}")


def assign(
    context: typer.Context,
    incident: Id,
    person: Annotated[str, typer.Argument(help="Assign it to this person.")],
    yes: Yes = False,
    reason: Reason = "",
) -> None:
    """Assign an incident to a person."""
    found = _act(context, incident, incidents.ASSIGN, yes, reason, person)
    print_notice(f"{incident}: assigned to {found.assigned_to}")


def close(
    context: typer.Context,
    incident: Id,
    verdict: Annotated[Verdict, typer.Option("--verdict", help="Record this verdict.")],
    yes: Yes = False,
    reason: Reason = "",
) -> None:
    """Close an incident with a verdict.

    Also sets the verdict of an automatically closed incident. Later findings on the node open a new one.
    """
    _act(context, incident, incidents.CLOSE, yes, reason, verdict.name)
    print_notice(f"{incident}: closed, {verdict}")


def reopen(context: typer.Context, incident: Id, yes: Yes = False, reason: Reason = "") -> None:
    """Reopen a closed or merged incident."""
    _act(context, incident, incidents.REOPEN, yes, reason)
    print_notice(f"{incident}: open")


def merge(
    context: typer.Context,
    incident: Id,
    into: Annotated[
        str, typer.Option("--into", help="Merge into this incident.", autocompletion=complete.incidents)
    ],
    yes: Yes = False,
    reason: Reason = "",
) -> None:
    """Merge an incident into another one.

    The merged incident is closed, stays readable and points to the other.
    """
    _act(context, incident, incidents.MERGE, yes, reason, into)
    print_notice(f"{incident}: closed, merged into {into}")


def _act(
    context: typer.Context, incident: str, verb: Verb[Incident], yes: bool, reason: str, value: str = ""
) -> Incident:
    """Send the action, prompting for a reason if needed. No name is typed, because it can be undone."""
    console = _writable_console(context)
    check_can_confirm(yes=yes, reason=reason)
    why = reason.strip() or prompt_line("reason: ")
    return verb.call(console.controller, incident, Gate(who=who(), reason=why), value=value.strip())


def _writable_console(context: typer.Context) -> Console:
    console = Console.of(context)
    console.require_writable("change an incident")
    return console


VERBS = (note, link, ack, assign, close, reopen, merge)
