"""`gridctl quarantine`: nodes that stay out until they have proven themselves."""

from typing import Annotated

import typer

from gridctl.cli.commands.maintain import Detach, Soak, follow
from gridctl.cli.commands.recover import Node
from gridctl.cli.confirm import consent
from gridctl.cli.context import Console, Reason, Yes, gate
from gridctl.cli.output import Column, Format, say
from gridctl.cli.page import Output, age, listing, local, present
from gridctl.model.maintenance import Case, Maintenance, Terms, UpkeepWish
from gridctl.model.plans import Gate

app = typer.Typer(no_args_is_help=True, help="Nodes that stay out until they have passed a test.")

CASES = (
    Column("node", lambda c: c.node),
    Column("serial", lambda c: c.hardware.get("chassis")),
    Column("since_unix_s", lambda c: c.since_unix_s, age),
    Column("due_unix_s", lambda c: c.due_unix_s, local),
    Column("attempts", lambda c: c.attempts),
    Column("tickets", lambda c: c.incidents),
    Column("reason", lambda c: c.reason, wraps=True),
)


@app.command("list")
def list_(context: typer.Context, output: Output = Format.table) -> None:
    """Who is in, why, and until when the repair is due."""
    found = Console.of(context).controller.upkeep("quarantine/list", UpkeepWish(), list[Case])
    present(listing(found, CASES, "no node is in quarantine"), output)


@app.command()
def add(
    context: typer.Context, node: Node, yes: Yes = False, reason: Reason = "", output: Output = Format.table
) -> None:
    """Put a node in, and open its ticket. Ranks that are on it stay: `gridctl swap plan` moves them."""
    wish = UpkeepWish(node=node, gate=_agreed(context, node, reason, yes=yes))
    found = Console.of(context).controller.upkeep("quarantine/add", wish, list[Case])
    present(listing([its for its in found if its.node == node], CASES, ""), output)


@app.command("return")
def return_(
    context: typer.Context,
    node: Node,
    replaced: Annotated[
        bool, typer.Option("--replaced", help="Hardware is new; the serials must show it.")
    ] = False,
    soak: Soak = None,
    yes: Yes = False,
    reason: Reason = "",
    detach: Detach = False,
    output: Output = Format.table,
) -> None:
    """Test a repaired node, and open it if it passes. The same hardware has a limited number of attempts."""
    console = Console.of(context)
    terms = Terms(work="replace" if replaced else "repair", soak_s=Terms().soak_s if soak is None else soak)
    wish = UpkeepWish(node=node, terms=terms, gate=_agreed(context, node, reason, yes=yes))
    follow(console, console.controller.upkeep("quarantine/return", wish, Maintenance), output, detach=detach)


@app.command()
def release(context: typer.Context, node: Node, yes: Yes = False, reason: Reason = "") -> None:
    """End a quarantine without a test, on your word. The cordon stays."""
    wish = UpkeepWish(node=node, gate=_agreed(context, node, reason, yes=yes))
    Console.of(context).controller.upkeep("quarantine/release", wish, list[Case])
    say(f"{node} is released, untested. To open it: gridctl uncordon {node}")


def _agreed(context: typer.Context, node: str, reason: str, *, yes: bool) -> Gate:
    Console.of(context).may_act("change a quarantine")
    return gate(consent(node, yes=yes, reason=reason))
