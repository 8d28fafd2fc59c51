"""`gridctl doctor`: check the set-up before it is needed, and suggest fixes."""

import time
from pathlib import Path
from typing import Annotated

import typer

from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns, print_notice
from gridctl.cli.page import Output, listing, present
from gridctl.control import doctor as set_up
from gridctl.control.hosted.checks import Check

CHECKS = (
    *attribute_columns("state", "what"),
    Column("text", lambda c: c.text, wraps=True),
)


def doctor(
    context: typer.Context,
    bundle: Annotated[
        bool, typer.Option("--bundle", help="Also write a support bundle, with secrets redacted.")
    ] = False,
    file: Annotated[
        Path | None,
        typer.Argument(
            help="Name the bundle (default: gridctl-bundle-TIME.tar.gz), or a job of this folder."
        ),
    ] = None,
    output: Output = Format.table,
    fail_unknown: Annotated[
        bool, typer.Option("--fail-unknown", help="Exit with 7 also if a node or check gives no answer.")
    ] = False,
) -> None:
    """Check the set-up and suggest fixes.

    Checks the home, certificates, the journal and its signature, notification routes, the controller and
    the nodes. Exits with 7 if something must be fixed.
    """
    if file and not bundle:
        raise typer.BadParameter("a file name needs --bundle")
    console = Console.of(context)
    checks = set_up.checks(console.home)
    if bundle:
        from gridctl.control.bundle import write

        job = console.home.job
        if file is None or (job and str(file) == job.name):
            file = Path(time.strftime("gridctl-bundle-%Y%m%d-%H%M%S.tar.gz"))
        write(console.home, checks, file)
        about = f", for the job {job.name}" if job else ""
        print_notice(
            f"{file}: written{about}. Secrets are redacted, but names and addresses are not: read it first."
        )
    present_checks(checks, output)
    if fail_unknown and any(check.state == "unknown" for check in checks):
        raise typer.Exit(Exit.NOT_VERIFIED)


def present_checks(checks: list[Check], output: Format, *, strict: bool = False) -> None:
    """Print the checks, and exit with 7 if one failed or, with `strict`, warns."""
    present(listing(checks, CHECKS, ""), output)
    if any(check.state == "fail" or (strict and check.state == "warn") for check in checks):
        raise typer.Exit(Exit.NOT_VERIFIED)
