"""`gridctl logs`: a rank's output across its moves and restarts."""

import re
import time
from datetime import UTC, datetime
from typing import Annotated

import msgspec
import typer

from gridctl.cli import complete
from gridctl.cli.context import Console
from gridctl.cli.job_names import resolve
from gridctl.cli.output import Format, as_csv, as_json, as_yaml, emit, key_columns, print_notice
from gridctl.cli.page import Output
from gridctl.client.queries import POLL_S, fetch_logs
from gridctl.common.visible import visible
from gridctl.errors import NoResponse, UsageError
from gridctl.model.display.logs import LogLine, LogQuery, Logs

#: Polls without a process of the job, after which it has ended; and without a controller.
_ENDED_POLLS, _LOST_POLLS = 3, 120
_COLUMNS = key_columns(*LogLine.__struct_fields__)


def logs(
    context: typer.Context,
    job: Annotated[str, typer.Argument(help="The job, or JOB/RANK.", autocompletion=complete.jobs)],
    rank: Annotated[int | None, typer.Option(min=0, max=10**9, help="The rank. Default: 0.")] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing until the job ends.")] = False,
    tail: Annotated[int, typer.Option(min=-1, max=10**9, help="Only the last N lines; -1: all.")] = -1,
    timestamps: Annotated[bool, typer.Option("--timestamps", help="Begin each line with its time.")] = False,
    output: Output = Format.table,
) -> None:
    """Print a rank's output, across its moves and restarts.

    A line between `---` marks a start, a move, a restart, or output that is missing. Secrets are redacted.
    With --follow, JSON has one object on each line.
    """
    if (named := re.fullmatch(r"(.+)/([0-9]{1,9})", job)) and rank is None:  # as the console names a rank
        job, rank = named[1], int(named[2])
    if not job:
        raise UsageError("name a job: see `gridctl jobs`")
    console = Console.of(context)
    job = resolve(console, job)
    found = fetch_logs(console.controller, job, LogQuery(rank=rank or 0, tail=None if tail < 0 else tail))
    if rank is None and found.world_size > 1:
        print_notice(f"rank 0 of {found.world_size}; --rank N shows another")
    if output == Format.csv:
        emit(as_csv(_COLUMNS, []))
    _print(found.lines, output, follow=follow, timestamps=timestamps)
    idle = 0
    while follow and (idle := 0 if found.is_running else idle + 1) <= _ENDED_POLLS:
        found = _next(console, job, LogQuery(rank=rank or 0, cursor=found.cursor))
        _print(found.lines, output, follow=True, timestamps=timestamps)
    if follow:
        print_notice(f"no process of {job} runs on a node that answers")


def _next(console: Console, job: str, query: LogQuery) -> Logs:
    """Wait for a controller that restarts or fails over."""
    for attempt in range(_LOST_POLLS):
        time.sleep(POLL_S)
        try:
            return fetch_logs(console.controller, job, query)
        except NoResponse as error:
            if not attempt:
                print_notice(f"{error}; trying again")
    return fetch_logs(console.controller, job, query)


def _print(lines: list[LogLine], output: Format, *, follow: bool, timestamps: bool) -> None:
    rows = msgspec.to_builtins(lines)
    if output == Format.json:
        for value in rows if follow else [rows]:
            emit(as_json(value, indent=None if follow else 2).rstrip("\n") + "\n")
    elif output == Format.yaml:
        emit(as_yaml(rows) if rows or not follow else "")
    elif output == Format.csv:
        emit(as_csv(_COLUMNS, rows, header=False))
    else:
        wide = output == Format.wide
        emit("".join(f"{_prefix(one, timestamps or wide, wide)}{visible(one.shown)}\n" for one in lines))


def _prefix(line: LogLine, timestamp: bool, node: bool) -> str:
    when = f"{datetime.fromtimestamp(line.t_unix_s, UTC):%Y-%m-%dT%H:%M:%S.%fZ} " if timestamp else ""
    return when + (f"{visible(line.node)} " if node else "")
