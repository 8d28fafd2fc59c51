"""`gridctl record`: write the nodes' telemetry to a file for `gridctl replay`."""

import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
import typer

from gridagent.common.plural import plural
from gridctl.cli import complete
from gridctl.cli.context import Console, node_names, seconds
from gridctl.cli.output import print_notice
from gridctl.model.display.units import duration, size

if TYPE_CHECKING:
    from gridctl.ports.recording.writer import Recorder


def record(
    context: typer.Context,
    out: Annotated[Path, typer.Option("--out", help="Create this file: .jsonl or .jsonl.gz.")],
    node: Annotated[
        list[str] | None,
        typer.Option(
            "--node",
            "-n",
            help="Record only this node or hostlist; repeatable.",
            autocompletion=complete.nodes,
        ),
    ] = None,
    lasts: Annotated[
        str, typer.Option("--for", help="Stop after this time: 90s, 10m, 2h (default: at Ctrl-C).")
    ] = "",
) -> None:
    """Record the nodes' telemetry from now until Ctrl-C.

    `gridctl replay` reads the file. Secrets are redacted, and only you can read it.
    """
    from gridctl.ports.recording.writer import check_name

    if not (lasts_s := seconds(lasts, "s") if lasts else float("inf")):
        raise typer.BadParameter(f"invalid duration {lasts!a}: it must be above 0")
    names = node_names(",".join(text.rstrip(", ") for text in node or ()))
    check_name(out)
    lines = Console.of(context).controller.records(names)
    begun_s = time.monotonic()
    with _stop_signals() as ended, _recorder(out, next(lines)) as recorder:
        try:
            for line in lines:
                if line:
                    recorder.write(_decode(line))
                recorder.flush()
                if ended or time.monotonic() - begun_s >= lasts_s:
                    break
        finally:
            took_s = time.monotonic() - begun_s
            print_notice(f"{plural(recorder.records, 'record')} in {duration(took_s)}: {out}")
    print_notice(f"{size(out.stat().st_size)}; to replay: gridctl replay {out}")


def _decode(line: bytes) -> Any:
    from gridagent.wire import StreamRecord

    return msgspec.json.decode(line, type=StreamRecord)


def _recorder(out: Path, first: bytes) -> "Recorder":
    """Create the recording file and write its header."""
    from datetime import UTC, datetime

    from gridctl.control.archive.taps import Beginning
    from gridctl.ports.recording.reader import Header, Job
    from gridctl.ports.recording.writer import Recorder

    beginning = msgspec.json.decode(first, type=Beginning)
    header = Header(
        recording=1,
        name=out.name.partition(".jsonl")[0],
        start=datetime.fromtimestamp(beginning.start_unix_s, UTC).isoformat(timespec="milliseconds"),
        nodes=beginning.nodes,
        jobs=[Job(id=name, ranks=ranks) for name, ranks in beginning.jobs.items()],
    )
    print_notice(f"recording {plural(len(beginning.nodes), 'node')} to {out}; press Ctrl-C to stop")
    return Recorder(out, header, beginning.start_unix_s)


@contextmanager
def _stop_signals() -> Iterator[list[int]]:
    """Collect SIGINT and SIGTERM in a list, so that the recording ends after a complete line."""
    received: list[int] = []
    numbers = (signal.SIGINT, signal.SIGTERM)
    before = [signal.signal(number, lambda number, _: received.append(number)) for number in numbers]
    try:
        yield received
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)
