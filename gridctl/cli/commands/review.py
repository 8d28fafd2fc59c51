"""`gridctl review`: write a weekly review."""

import time
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from gridctl.cli.commands.postmortem import Form, output_report
from gridctl.cli.context import Console
from gridctl.cli.output import print_notice


class OwnParsing(TyperCommand):
    """Treats a bare `--week` as last week; Typer has no option with an optional value."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        pairs = zip(args, [*args[1:], "-"], strict=False)
        return super().parse_args(ctx, [word for word, then in pairs if (word, then[:1]) != ("--week", "-")])


def review(
    context: typer.Context,
    week: Annotated[
        str, typer.Option("--week", help="Select the week: 2026-W48, last or this (UTC, from Monday).")
    ] = "last",
    form: Annotated[Form, typer.Option("--format", "-f", help="Set the review's format.")] = Form.md,
    out: Annotated[Path | None, typer.Option("--out", help="Write to this file instead of stdout.")] = None,
) -> None:
    """Write a weekly review.

    Covers service levels, incidents, risk, spares, repeated faults and operator overrides. Reads the
    history's files and needs no controller.
    """
    from gridctl.control.hosted import reports
    from gridctl.history.review.document import document
    from gridctl.history.review.week import week as parsed

    now_unix_s = time.time()
    try:
        name, from_unix_s, until_unix_s = parsed(week, now_unix_s)
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if from_unix_s >= now_unix_s:
        raise typer.BadParameter(f"week {name} has not begun")
    made = reports.review(Console.of(context).home, name, from_unix_s, until_unix_s)
    output_report(name, made, document(made, None), form, out)
    if week == "last" and form is Form.md and out is None:
        print_notice(f"That was last week, {name}. For the days since: gridctl review --week this")
