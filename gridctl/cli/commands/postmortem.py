"""`gridctl incident report|compare|record`. They read the journal's files and need no controller."""

import enum
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gridagent.plural import plural
from gridctl.cli import complete
from gridctl.cli.commands.incident_actions import Id
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, as_json, emit, print_notice
from gridctl.cli.page import Output, Page, present, to_full_builtins
from gridctl.errors import ConfigError
from gridctl.home import Home

if TYPE_CHECKING:
    from gridagent.wire import StreamRecord
    from gridctl.history import History
    from gridctl.history.report.document import Document
    from gridctl.history.report.facts import Report
    from gridctl.history.report.source import Source

Other = Annotated[
    str,
    typer.Argument(metavar="OTHER", help="Compare with this incident.", autocompletion=complete.incidents),
]


class Form(enum.StrEnum):
    """Report formats."""

    md = "md"
    html = "html"
    json = "json"


def report(
    context: typer.Context,
    incident: Id,
    form: Annotated[Form, typer.Option("--format", "-f", help="Set the report's format.")] = Form.md,
    out: Annotated[Path | None, typer.Option("--out", help="Write to this file instead of stdout.")] = None,
) -> None:
    """Write a postmortem of an incident.

    Covers the findings, the decision and rejected alternatives, the actions, the cost and the follow-ups.
    Times are in UTC and local time. The HTML format is one file that opens offline; it has plots, or says
    that no telemetry of that time is stored. Node logs are not redacted.
    """
    from gridctl.history.report.document import document

    made = _report(open_history(Console.of(context).home), incident)
    output_report(incident, made, document(made, None), form, out)


def compare(context: typer.Context, incident: Id, other: Other, output: Output = Format.table) -> None:
    """Compare two incidents side by side."""
    from gridctl.history.report.compare import Row
    from gridctl.history.report.compare import compare as rows

    history = open_history(Console.of(context).home)
    found = rows(_report(history, incident), _report(history, other))
    columns = (
        Column("what", lambda row: row.what),
        Column(incident, lambda row: row.a, _format_value),
        Column(other, lambda row: row.b, _format_value),
    )
    data = [dict(zip(Row._fields, row, strict=True)) for row in found]
    present(Page(data=data, columns=columns, items=found), output)


def record(
    context: typer.Context,
    incident: Id,
    out: Annotated[Path, typer.Option("--out", help="Create this file: .jsonl or .jsonl.gz.")],
) -> None:
    """Extract a recording of an incident for `gridctl replay`.

    It covers the incident's nodes around that time: the log lines that findings quote, the stored samples
    and steps, and the spool in the incident's evidence archive, if that is still where the journal says.
    Prints what is missing.
    """
    from gridctl.ports.recording.writer import check_name

    check_name(out)
    count, gaps = write_recording(open_history(Console.of(context).home), incident, out)
    for gap in gaps:
        print_notice(f"not included: {gap}")
    print_notice(f"wrote {plural(count, 'record')} to {out}; to replay: gridctl replay {out}")


def write_recording(history: "History", incident: str, out: Path) -> tuple[int, list[str]]:
    """Write an incident's recording; return its record count and gaps. Raises `OSError`, `GridctlError`."""
    from gridctl.history.report.excerpt import excerpt
    from gridctl.history.report.source import read
    from gridctl.ports.recording.writer import Recorder

    source = read(history, incident)
    spooled, unread = _read_spool(source)
    made = excerpt(history, source, spooled)
    recorder = Recorder(out, made.header, made.start_unix_s)
    try:
        with recorder:
            for stream_record in made.records:
                recorder.write(stream_record)
    except BaseException as error:  # all or nothing: a partial file would pass for a complete one
        out.unlink(missing_ok=True)
        if isinstance(error, OSError):
            error.filename = str(out)
        raise
    return recorder.records, [*unread, *made.lacking]


def _read_spool(source: "Source") -> tuple[list["StreamRecord"], list[str]]:
    """Return the spool of the newest readable evidence archive, and why newer ones could not be read."""
    from gridctl.ports.archive import ArchiveMismatch, spooled

    unread: list[str] = []
    nodes = {r.data.get("node") for r in source.records if r.kind == "incident"}
    taken = [
        r.data for r in source.records if r.data.get("state") == "collected" and r.data.get("node") in nodes
    ]
    for audit in reversed(taken):
        try:
            if found := spooled(Path(audit["file"]), audit["sha256"]):
                return found, unread
        except (OSError, ArchiveMismatch, KeyError) as error:
            unread.append(f"the evidence archive: {error}")
    return [], unread


def _format_value(value: object) -> str:
    return "-" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)


def output_report(name: str, facts: object, document: "Document", form: Form, out: Path | None) -> None:
    """Print a report, or write it to `out`. `facts` is the value for the JSON format."""
    from gridctl.history.report import markdown, page

    if form is Form.json:
        text = as_json(to_full_builtins(facts))
    else:
        text = (markdown if form is Form.md else page).write(document)
    if out is None:
        emit(text)
        return
    _write(out, text)
    print_notice(f"{name}: {out}")


def open_history(home: Home) -> "History":
    """Return the home's history. Raises `ConfigError` if no controller has ever run there."""
    from gridctl.config import load_policy
    from gridctl.history import History

    folder = home.journal
    if not folder.is_dir():
        raise ConfigError(f"there is no journal in {folder}: has a controller run in this home?")
    return History.of(home, load_policy(home).history)


def _report(history: "History", incident: str) -> "Report":
    from gridctl.history.report.derive import report
    from gridctl.history.report.source import read

    return report(read(history, incident))


def _write(path: Path, text: str) -> None:
    """Write a file atomically with mode 0600: it quotes node logs, which only the owner should share."""
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "w", encoding="utf-8", newline="\n") as file:
            file.write(text)
        temporary.replace(path)
    except OSError as error:
        error.filename = str(path)
        raise
    finally:
        temporary.unlink(missing_ok=True)


VERBS = (report, compare, record)
