"""`gridctl quarantine`: keep nodes out of service until they pass an acceptance test."""

from typing import Annotated

import typer

from gridctl.cli.commands.maintain import Soak, follow
from gridctl.cli.commands.recover import Node
from gridctl.cli.confirm import consent
from gridctl.cli.context import Console, Reason, Yes, to_gate
from gridctl.cli.follow import Detach
from gridctl.cli.output import Column, Format, print_notice
from gridctl.cli.page import Output, age, listing, local_time, present
from gridctl.model.maintenance import Maintenance, MaintenanceRequest, QuarantineCase, Terms
from gridctl.model.plans import Gate

app = typer.Typer(no_args_is_help=True, help="Keep nodes out of service until they pass a test.")

CASES = (
    Column("node", lambda c: c.node),
    Column("serial", lambda c: c.hardware.get("chassis")),
    Column("since_unix_s", lambda c: c.since_unix_s, age),
    Column("due_unix_s", lambda c: c.due_unix_s, local_time),
    Column("attempts", lambda c: c.attempts),
    Column("tickets", lambda c: c.incidents),
    Column("reason", lambda c: c.reason, wraps=True),
)


@app.command("list")
def list_(context: typer.Context, output: Output = Format.table) -> None:
    """List quarantined nodes, with reasons and repair deadlines."""
    found = Console.of(context).controller.maintenance(
        "quarantine/list", MaintenanceRequest(), list[QuarantineCase]
    )
    present(listing(found, CASES, "no node is in quarantine"), output)


@app.command()
def add(
    context: typer.Context, node: Node, yes: Yes = False, reason: Reason = "", output: Output = Format.table
) -> None:
    """Quarantine a node and open its ticket.

    Ranks on the node keep running; move them with `gridctl swap plan`.
    """
    request = MaintenanceRequest(node=node, gate=_confirm(context, node, reason, yes=yes))
    found = Console.of(context).controller.maintenance("quarantine/add", request, list[QuarantineCase])
    present(listing([case for case in found if case.node == node], CASES, ""), output)


@app.command("return")
def return_(
    context: typer.Context,
    node: Node,
    replaced: Annotated[
        bool, typer.Option("--replaced", help="Expect new hardware; the serial numbers must have changed.")
    ] = False,
    soak: Soak = None,
    yes: Yes = False,
    reason: Reason = "",
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Test a repaired node and return it to service if it passes.

    The same hardware gets a limited number of attempts.
    """
    console = Console.of(context)
    terms = Terms(work="replace" if replaced else "repair", soak_s=Terms().soak_s if soak is None else soak)
    request = MaintenanceRequest(node=node, terms=terms, gate=_confirm(context, node, reason, yes=yes))
    follow(
        console,
        console.controller.maintenance("quarantine/return", request, Maintenance),
        output,
        detach=detach,
    )


@app.command()
def release(context: typer.Context, node: Node, yes: Yes = False, reason: Reason = "") -> None:
    """End a quarantine without a test; the node stays cordoned."""
    request = MaintenanceRequest(node=node, gate=_confirm(context, node, reason, yes=yes))
    Console.of(context).controller.maintenance("quarantine/release", request, list[QuarantineCase])
    print_notice(f"{node} is released without a test. To return it to service: gridctl uncordon {node}")


def _confirm(context: typer.Context, node: str, reason: str, *, yes: bool) -> Gate:
    Console.of(context).require_writable("change a quarantine")
    return to_gate(consent(node, yes=yes, reason=reason))
