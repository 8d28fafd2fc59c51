"""`gridctl team`, `approvals`, `approve` and `deny`: the people who share a controller."""

from enum import StrEnum
from operator import attrgetter
from typing import Annotated

import typer

from gridctl.actions import safety
from gridctl.actions.verb import Verb
from gridctl.cli.commands.trust import ControllerUrl, change_trust
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns, emit, print_notice
from gridctl.cli.page import Output, listing, local_time, present
from gridctl.cli.runner import Change, changes
from gridctl.client import routes
from gridctl.common import contexts
from gridctl.errors import UsageError
from gridctl.model.security.team import Approval, TrustRequest

app = typer.Typer(help="Invite colleagues to this controller, and list them.", no_args_is_help=True)

ApprovalId = Annotated[str, typer.Argument(help="Answer this request of `gridctl approvals`.", metavar="ID")]
MEMBERS = (
    *attribute_columns("name", "role"),
    Column("until", attrgetter("until_unix_s"), local_time),
    *attribute_columns("revoke_as", "tenant"),
)
APPROVALS = (
    *attribute_columns("id", "state", "who", "second"),
    Column("expires", attrgetter("expires_unix_s"), local_time),
    Column("action", attrgetter("request.text"), wraps=True),
    Column("reason", attrgetter("request.reason"), wraps=True),
)


class Role(StrEnum):
    """What an invited person may do."""

    viewer = "viewer"
    operator = "operator"
    admin = "admin"


@app.command()
@changes("invite a colleague", output=False)
def invite(
    change: Change,
    name: Annotated[str, typer.Argument(help="Name the colleague, as the audit will.")],
    role: Annotated[
        Role, typer.Option(help="Set the role: a viewer reads, an operator acts, an admin also invites.")
    ] = Role.viewer,
    tenant: Annotated[
        str | None, typer.Option(help="Limit them to this tenant's jobs and nodes.", metavar="NAME")
    ] = None,
    controller: ControllerUrl = "",
) -> None:
    """Print a one-time token for `gridctl context add`.

    Whoever uses it first, within an hour, becomes this person: send it over a private channel.
    """
    change.check_writable()
    if tenant == "":  # an unset variable of a script must not grant the whole fleet
        raise UsageError("--tenant is empty: name one of `gridctl tenant list`, or omit the option")
    url = controller and contexts.check_url(controller)
    gate = change.confirm(name)
    request = TrustRequest(name=name, role=role.value, tenant=tenant or "", url=url, gate=gate)
    emit(change_trust(change.console, "invite", request).token + "\n")
    print_notice(
        f"On {name}'s machine: gridctl context add NAME TOKEN. The token is valid once, for one hour."
    )


@app.command("list")
def list_members(context: typer.Context, output: Output = Format.table) -> None:
    """List the people who have a valid certificate."""
    present(listing(Console.of(context).controller.request(routes.TEAM), MEMBERS, ""), output)


def approvals(context: typer.Context, output: Output = Format.table) -> None:
    """List the actions that wait for a second person."""
    found = Console.of(context).controller.request(routes.APPROVALS)
    present(listing(found, APPROVALS, "nothing waits for approval"), output)


@changes("approve", output=False)
def approve(change: Change, approval: ApprovalId) -> None:
    """Approve a colleague's action, as the second person."""
    _answer(change, safety.APPROVE, approval)


@changes("deny", output=False)
def deny(change: Change, approval: ApprovalId) -> None:
    """Deny a colleague's action, or withdraw your own."""
    _answer(change, safety.DENY, approval)


def _answer(change: Change, verb: Verb[Approval], name: str) -> None:
    change.check_writable()
    for line in change.client.get("approval", name, Approval).lines():
        print_notice(line)
    change.report(verb, name)
