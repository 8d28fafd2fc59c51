"""`gridctl doctor`: check the set-up before it is needed, and suggest fixes."""

import typer

from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output, listing, present
from gridctl.control import doctor as set_up

CHECKS = (
    Column("state", lambda c: c.state),
    Column("what", lambda c: c.what),
    Column("text", lambda c: c.text, wraps=True),
)


def doctor(context: typer.Context, output: Output = Format.table) -> None:
    """Check the set-up and suggest fixes.

    Checks the home, certificates, the journal and its signature, notification routes, the controller and
    the nodes. Exits with 7 if something must be fixed.
    """
    console = Console.of(context)
    checks = set_up.checks(console.home)
    present(listing(checks, CHECKS, ""), output)
    if any(check.state == "fail" for check in checks):
        raise typer.Exit(Exit.NOT_VERIFIED)
