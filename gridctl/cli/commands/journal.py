"""`gridctl journal`: verify the journal. Needs no controller."""

import typer

from gridctl.cli.context import Console
from gridctl.cli.exits import Exit
from gridctl.cli.output import Format, attribute_columns
from gridctl.cli.page import Output, Page, present, to_full_builtins

app = typer.Typer(no_args_is_help=True, help="Verify the append-only, hash-chained journal.")

VERIFICATION = attribute_columns("ok", "records", "first_bad", "what", "head", "torn_bytes", "clock_back")


@app.command()
def verify(context: typer.Context, output: Output = Format.table) -> None:
    """Verify the journal's hashes, chain and order.

    Checks every byte, and exits with 7 if the journal is damaged.

    The chain cannot reveal a loss of the newest records: compare `head` with a copy kept elsewhere.
    """
    from gridctl.control.hosted import journal

    found = journal.verify(Console.of(context).home)
    present(Page(data=to_full_builtins(found), columns=VERIFICATION, items=[found], vertical=True), output)
    if not found.ok:
        raise typer.Exit(Exit.NOT_VERIFIED)
