"""`gridctl finops report`."""

import sys
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import typer

from gridctl.cli.commands.postmortem import Form, output_report
from gridctl.cli.context import Console
from gridctl.cli.progress import progress
from gridctl.cli.scenario import with_scenario
from gridctl.errors import UsageError
from gridctl.finops.record import Record
from gridctl.finops.report import REPORT
from gridctl.finops.scenario import Scenario
from gridctl.finops.studies import Question

_HELP = REPORT.options
_FORMS = {f".{form}": form for form in Form} | {".htm": Form.html}


@with_scenario(REPORT.inputs)
def report(
    context: typer.Context,
    scenario: Scenario,
    record: Record,
    out: Annotated[Path | None, typer.Option("--out", help="Write to this file instead of stdout.")] = None,
    form: Annotated[
        Form | None,
        typer.Option(
            "--format", "-f", help="Set the format. Default: by --out's ending; md on a terminal; else html."
        ),
    ] = None,
    since: Annotated[str | None, typer.Option(help=_HELP["since"])] = None,
    until: Annotated[str | None, typer.Option(help=_HELP["until"])] = None,
    candidates: Annotated[Path | None, typer.Option(metavar="FILE", help=_HELP["candidates"])] = None,
    validation: Annotated[Path | None, typer.Option(metavar="FILE", help=_HELP["validation"])] = None,
) -> None:
    """Write one report of costs, spares and scorecards, for a CFO or an RFP.

    It opens with a summary in plain words. The HTML format is one file that opens offline and prints.
    """

    def call(function: str, **arguments: Any) -> Any:
        module, _, name = function.partition(".")
        hosted = getattr(import_module(f"gridctl.control.hosted.{module}"), name)
        return hosted(Console.of(context).home, **arguments)

    if out and out.is_dir():
        raise UsageError(f"--out {out} is a directory: name a file, such as report.html")
    if out and not out.parent.is_dir():
        raise UsageError(f"--out {out}: there is no directory {out.parent}; create it first")
    form = form or _form(out)
    typed = {name: str(value) for name, value in context.params.items() if value is not None}
    with progress("computing") as tell:
        result = REPORT.compute(
            Question(scenario, record, typed, None if context.params["no_fleet"] else call, tell)
        )
    output_report("report", result, REPORT.document(result), form, out)


def _form(out: Path | None) -> Form:
    if out is None:
        return Form.md if sys.stdout.isatty() else Form.html
    if out.suffix.lower() not in _FORMS:
        raise UsageError(f"--out {out}: end the name in .html, .md or .json; for a PDF, print the HTML")
    return _FORMS[out.suffix.lower()]
