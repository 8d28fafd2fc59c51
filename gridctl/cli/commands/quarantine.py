"""`gridctl quarantine`: keep nodes out of service until they pass an acceptance test."""

from typing import Annotated

import typer

from gridctl.actions.maintenance import QUARANTINE, RELEASE, RETURN, quarantine
from gridctl.cli.commands.maintain import Soak, follow
from gridctl.cli.commands.recover import Node
from gridctl.cli.confirm import consent
from gridctl.cli.context import Console, Reason, Yes, to_gate
from gridctl.cli.follow import Detach
from gridctl.cli.output import Column, Format, print_notice
from gridctl.cli.page import Output, age, listing, local_time, present
from gridctl.model.maintenance import Terms
from gridctl.model.plans import Gate

app = typer.Typer(no_args_is_help=True, help="Keep nodes out of service until they pass a test.")

CASES = (
    Column("node", lambda c: c.node),
    Column("serial", lambda c: c.hardware.get("chassis")),
    Column("since_unix_s", lambda c: c.since_unix_s, age),
    Column("due_unix_s", lambda c: c.due_unix_s, local_time),
    Column("attempts", lambda c: c.attempts),
    Column("purged", lambda c: c.purged),
    Column("tickets", lambda c: c.incidents),
    Column("reason", lambda c: c.reason, wraps=True),
)


@app.command("list")
def list_(context: typer.Context, output: Output = Format.table) -> None:
    """List quarantined nodes, with reasons and repair deadlines."""
    found = quarantine(Console.of(context).controller)
    present(listing(found, CASES, "no node is in quarantine"), output)
    for case in found:
        if case.why_not_purged:
            print_notice(f"{case.node} is not purged: {case.why_not_purged}")


@app.command()
def add(
    context: typer.Context, node: Node, yes: Yes = False, reason: Reason = "", output: Output = Format.table
) -> None:
    """Quarantine a node and open its ticket.

    Ranks on the node keep running; move them with `gridctl swap plan`.
    """
    gate = _confirm(context, node, reason, yes=yes)
    found = QUARANTINE.call(Console.of(context).controller, node, gate)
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
    soak_s = Terms().soak_s if soak is None else soak
    gate = _confirm(context, node, reason, yes=yes)
    test = RETURN.call(console.controller, node, gate, replaced=replaced, soak_s=soak_s)
    follow(console, test, output, detach=detach)


@app.command()
def release(context: typer.Context, node: Node, yes: Yes = False, reason: Reason = "") -> None:
    """End a quarantine without a test; the node stays cordoned."""
    gate = _confirm(context, node, reason, yes=yes)
    print_notice(RELEASE.result(node, RELEASE.call(Console.of(context).controller, node, gate)))


def _confirm(context: typer.Context, node: str, reason: str, *, yes: bool) -> Gate:
    Console.of(context).require_writable("change a quarantine")
    return to_gate(consent(node, yes=yes, reason=reason))
