"""`gridctl history`: manage the history store. Uses the home's files, with or without a controller."""

from pathlib import Path
from typing import Annotated

import typer
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.cli.context import Console, DryRun
from gridctl.cli.exits import Exit
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Output, Page, listing, present, to_full_builtins
from gridctl.cli.runner import Change, changes
from gridctl.model.display.units import size

app = typer.Typer(no_args_is_help=True, help="Manage the archived journal and telemetry.")

COMPACTED = (
    Column("records", lambda c: c.records),
    Column("sealed_seq", lambda c: c.sealed_seq, label="archived seq"),
    *attribute_columns("samples", "files"),
    Column("bytes", lambda c: c.bytes, size),
    Column("problem", lambda c: c.problem),
    Column("damaged", lambda c: list(c.damaged)),
)
TABLES = (
    Column("table", lambda t: t.table),
    Column("span_s", lambda t: t.span_s, lambda s: str(s) if s else ""),
    Column("rows", lambda t: t.rows),
    Column("bytes", lambda t: t.bytes, size),
    Column("bytes_per_row", lambda t: t.bytes_per_row, lambda b: "-" if b is None else f"{b:.2f}"),
    *attribute_columns("files", "first", "last"),
)
DUE = (
    Column("path", lambda d: d[0].path),
    Column("rows", lambda d: d[0].rows),
    Column("bytes", lambda d: d[0].bytes, size),
    Column("span_s", lambda d: d[0].span_s),
    Column("becomes_s", lambda d: d[1]),
)
EXPORTED = (
    Column("file", lambda e: e.file),
    Column("bytes", lambda e: e.bytes, size),
    *attribute_columns("records", "samples", "head"),
)


@app.command()
def stats(context: typer.Context, output: Output = Format.table) -> None:
    """Show storage use and how much of the journal is archived.

    Lists the locations, and the rows and bytes of each table and tier.
    """
    from gridctl.control.hosted import store

    found = store.stats(Console.of(context).home)
    facts = [
        ("journal", found.journal_dir),
        ("segments", f"{found.journal_segments}, {size(found.journal_bytes)}"),
        ("store", found.store),
        ("archived", f"up to record {found.sealed_seq} of {found.journal_seq}"),
        ("spool", f"{found.spool_dir}: {plural(found.spool_files, 'file')}, {size(found.spool_bytes)}"),
        ("per sample", "" if found.bytes_per_sample is None else f"{found.bytes_per_sample:.2f} bytes"),
        ("problem", found.problem),
    ]
    present(Page(data=to_full_builtins(found), columns=TABLES, items=found.tables, facts=facts), output)


@app.command()
@changes("compact the history", confirmed=False)
def compact(
    change: Change,
    rebuild: Annotated[
        bool,
        typer.Option("--rebuild", help="Archive the whole journal again; drop what is damaged."),
    ] = False,
) -> None:
    """Archive the journal and telemetry as Parquet.

    Also downsamples telemetry. The controller does this every hour. Exits with 7 if the journal or a file
    is damaged. Journal records are never deleted.
    """
    from gridctl.control.hosted import store

    change.check_writable()
    found = store.compact(change.console.home, rebuild=rebuild)
    change.show(Page(data=to_full_builtins(found), columns=COMPACTED, items=[found], vertical=True))
    if found.problem or found.damaged:
        raise typer.Exit(Exit.NOT_VERIFIED)


@app.command()
@changes("downsample telemetry", confirmed=False, dry_run=DryRun)
def retain(change: Change) -> None:
    """Downsample telemetry according to its age.

    The tiers are seconds, minutes and hours, as set under [history] in policy.toml.
    """
    from gridctl.control.hosted import store

    change.check_writable()
    found = (store.due if change.dry_run else store.retain)(change.console.home)
    change.show(listing(found, DUE, "nothing to downsample"))


@app.command()
def export(
    context: typer.Context,
    file: Annotated[Path, typer.Argument(help="Create this .duckdb file.")],
    output: Output = Format.table,
) -> None:
    """Export the whole history to one DuckDB file.

    DuckDB 1.2 or newer, harlequin and other clients can open it.
    """
    from gridctl.control.hosted import store
    from gridctl.history.query.export import check_new

    check_new(file)
    found = replace(store.export(Console.of(context).home, file), file=str(file))
    present(Page(data=to_full_builtins(found), columns=EXPORTED, items=[found], vertical=True), output)


@app.command("import")
@changes("import a history", confirmed=False)
def import_(
    change: Change,
    file: Annotated[Path, typer.Argument(help="Read this file from `gridctl history export`.", exists=True)],
) -> None:
    """Import an export into a home that has no history.

    Restores the journal byte for byte, and the telemetry.
    """
    from gridctl.control.hosted import store
    from gridctl.history.query.export import import_history

    change.check_writable()
    place, retention = store.locations(change.console.home)
    change.console.home.make_state()
    found = import_history(place, retention, file)
    change.show(Page(data=to_full_builtins(found), columns=EXPORTED, items=[found], vertical=True))
