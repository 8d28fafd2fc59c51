"""`gridctl digest`: what failed while you were away, and how it was handled."""

import time
from typing import Annotated

import typer

from gridctl.cli import complete, pager
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, attribute_columns
from gridctl.cli.page import Output, Page, present, to_full_builtins
from gridctl.errors import UsageError
from gridctl.model.display.digest import Entry


def digest(
    context: typer.Context,
    since: Annotated[str, typer.Option(help="Start at this time: 12h, 7d, or a date (default UTC).")] = "12h",
    job: Annotated[str, typer.Option(autocompletion=complete.jobs, help="Cover only this job.")] = "",
    output: Output = Format.table,
) -> None:
    """Sum up the faults of a night, and what needs a person now.

    Lists each fault with its recovery, the automatic swaps, and the nodes that are still out. `?` is an
    unknown figure. CSV has a row for each fault and swap.
    """
    from gridctl.client.queries import fetch_digest
    from gridctl.history.query.ask import parse_time
    from gridctl.notify.digest import lines

    now_unix_s = time.time()
    if (last_s := round(now_unix_s - parse_time(since, now_unix_s), 3)) <= 0:
        raise UsageError("--since must be in the past, such as 12h")
    found = fetch_digest(Console.of(context).controller, last_s, job)
    if output.is_table:
        pager.show("".join(f"{line}\n" for line in lines(found)))
        return
    swaps = set(map(id, found.swaps))
    columns = [
        Column("type", lambda entry: "swap" if id(entry) in swaps else "fault"),
        *attribute_columns(*Entry.__struct_fields__),
    ]
    present(Page(to_full_builtins(found), columns, [*found.faults, *found.swaps]), output)
