"""`gridctl quarantine`: keep nodes out of service until they pass an acceptance test."""

from typing import Annotated

import typer

from gridctl.actions.maintenance import QUARANTINE, RELEASE, RETURN, quarantine
from gridctl.cli.commands.maintain import Soak, follow
from gridctl.cli.commands.recover import Node
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, age, listing, local_time, present
from gridctl.cli.runner import Change, changes
from gridctl.model.maintenance import Terms

app = typer.Typer(no_args_is_help=True, help="Keep nodes out of service until they pass a test.")

CASES = (
    Column("node", lambda c: c.node),
    Column("serial", lambda c: c.hardware.get("chassis")),
    Column("since_unix_s", lambda c: c.since_unix_s, age),
    Column("due_unix_s", lambda c: c.due_unix_s, local_time),
    *attribute_columns("attempts", "purged"),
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
@changes("change a quarantine")
def add(change: Change, node: Node) -> None:
    """Quarantine a node and open its ticket.

    Ranks on the node keep running; move them with `gridctl swap plan`.
    """
    change.show(listing([case for case in change.run(QUARANTINE, node) if case.node == node], CASES, ""))


@app.command("return")
@changes("change a quarantine", detach=True)
def return_(
    change: Change,
    node: Node,
    replaced: Annotated[
        bool, typer.Option("--replaced", help="Expect new hardware; the serial numbers must have changed.")
    ] = False,
    soak: Soak = None,
) -> None:
    """Test a repaired node and return it to service if it passes.

    The same hardware gets a limited number of attempts.
    """
    follow(
        change, change.run(RETURN, node, replaced=replaced, soak_s=Terms().soak_s if soak is None else soak)
    )


@app.command()
@changes("change a quarantine", output=False)
def release(change: Change, node: Node) -> None:
    """End a quarantine without a test; the node stays cordoned."""
    change.report(RELEASE, node)
