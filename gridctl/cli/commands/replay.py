"""`gridctl replay`: run the watchdog on a recording. Needs no fleet and no controller."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, count_data_write, key_columns, print_notice
from gridctl.cli.page import Output, Page, present
from gridctl.errors import UsageError
from gridctl.home import Home

#: All forms but JSON hold their rows in memory.
ROWS_MAX = 100_000
COLUMNS = (
    Column("t", lambda o: f"{o['t']:.3f}"),
    Column("what", lambda o: o["type"]),
    Column("node", lambda o: o["node"] or ""),
    *key_columns("device", "kind", "severity", "action"),
    Column("moves the job", lambda o: o["preempt_job"]),
    Column("why", lambda o: f"{'; '.join(o['why'])} [{o['rule']}]"),
)


def replay(
    context: typer.Context,
    file: Annotated[
        Path, typer.Argument(help="Replay this recording: .jsonl, plain or as gzip, zstd, xz or bzip2.")
    ],
    output: Output = Format.table,
) -> None:
    """Show what the watchdog would have decided on a recording.

    Times are those of the recording. JSON output has one object per line.
    """
    from gridctl.ports.recording.reader import Recording

    recording = Recording(file)
    try:
        lines = _lines(recording, Console.of(context).home)
        if output is Format.json:
            _stream(lines)
        else:
            items = list(islice(lines, ROWS_MAX + 1))
            if len(items) > ROWS_MAX:
                raise UsageError(f"{file} gives more than {ROWS_MAX:,} rows: use -o json, which has no limit")
            present(Page(data=items, columns=COLUMNS, items=items, empty="No findings or decisions."), output)
    finally:
        recording.close()
    for flaw in recording.warnings:
        print_notice(f"{file}: {flaw}")


def _lines(recording: Any, home: Home) -> Iterator[dict[str, Any]]:
    from gridctl.config.files import detect_policy
    from gridctl.control.hosted import config
    from gridctl.ports.recording.reader import job_members
    from gridctl.replay.playback import Playback

    header = recording.header
    playback = Playback(
        detect_policy(config.policy(home)), header.nodes, job_members(header.jobs), excerpt=header.excerpt
    )
    for record in recording.records():
        yield from playback.feed(record)
    yield from playback.finish()


def _stream(lines: Iterator[dict[str, Any]]) -> None:
    """Print each line as it is produced, since a recording may not fit in memory."""
    import sys

    encode = msgspec.json.Encoder().encode
    for line in lines:
        count_data_write()
        sys.stdout.buffer.write(encode(line) + b"\n")
    sys.stdout.buffer.flush()
