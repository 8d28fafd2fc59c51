"""`gridctl incident report|compare|record`. They read the journal's files and need no controller."""

import enum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gridagent.common.host.fsync import write_file
from gridagent.common.plural import plural
from gridctl.cli import complete
from gridctl.cli.context import Console
from gridctl.cli.output import Column, Format, as_json, emit, print_notice
from gridctl.cli.page import Output, Page, present, to_full_builtins
from gridctl.errors import UsageError
from gridctl.home import Home

if TYPE_CHECKING:
    from gridctl.history.report.document import Document
    from gridctl.history.report.facts import IncidentReport

Other = Annotated[
    str,
    typer.Argument(metavar="OTHER", help="Compare with this incident.", autocompletion=complete.incidents),
]

Id = Annotated[
    str, typer.Argument(metavar="ID", help="Specify the incident.", autocompletion=complete.incidents)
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
    for_vendor: Annotated[
        bool,
        typer.Option("--ticket", help="Write only what a vendor needs: serial numbers, errors and evidence."),
    ] = False,
) -> None:
    """Write a postmortem of an incident.

    Covers the findings, the decision and rejected alternatives, the actions, the cost and the follow-ups.
    Times are in UTC and local time. The HTML format is one file that opens offline; it has plots, or says
    that no telemetry of that time is stored.
    """
    from gridctl.history.report import ticket
    from gridctl.history.report.document import document

    (made,) = _reports(Console.of(context).home, incident)
    if not for_vendor:
        output_report(incident, made, document(made, None), form, out)
        return
    if not made.incident.node:
        raise UsageError(f"{incident} is not about one node: name a node's incident, or leave out --ticket")
    found = ticket.ticket(made)
    output_report(incident, found, ticket.document(found, None), form, out)


def compare(context: typer.Context, incident: Id, other: Other, output: Output = Format.table) -> None:
    """Compare two incidents side by side."""
    from gridctl.history.report.compare import ComparisonRow
    from gridctl.history.report.compare import compare as rows

    found = rows(*_reports(Console.of(context).home, incident, other))
    columns = (
        Column("what", lambda row: row.what),
        Column(incident, lambda row: row.a),
        Column(other, lambda row: row.b),
    )
    data = [dict(zip(ComparisonRow._fields, row, strict=True)) for row in found]
    items = [ComparisonRow(*row.texts()) for row in found] if output.is_table else found
    present(Page(data=data, columns=columns, items=items), output)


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
    from gridctl.control.hosted.reports import write_recording
    from gridctl.ports.recording.writer import check_name

    check_name(out)
    count, gaps = write_recording(Console.of(context).home, incident, out)
    for gap in gaps:
        print_notice(f"not included: {gap}")
    print_notice(f"wrote {plural(count, 'record')} to {out}; to replay: gridctl replay {out}")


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


def _reports(home: Home, *incidents: str) -> "list[IncidentReport]":
    from gridctl.control.hosted.reports import incident_sources
    from gridctl.history.report.derive import report

    return [report(source) for source in incident_sources(home, list(incidents))]


def _write(path: Path, text: str) -> None:
    """Write a file atomically with mode 0600: it quotes node logs, which only the owner should share."""
    write_file(path, text.encode(), 0o600, durable=False)


VERBS = (report, compare, record)
