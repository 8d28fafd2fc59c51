"""`gridctl finops`: what failures cost, and what to buy."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from gridctl.cli.commands.postmortem import Form, output_report
from gridctl.cli.context import Console
from gridctl.cli.output import Format, key_columns
from gridctl.cli.page import Output
from gridctl.cli.scenario import show, with_scenario
from gridctl.errors import UsageError
from gridctl.finops.goodput import INPUTS, MODEL_INPUTS
from gridctl.finops.inputs.spares import INPUTS as SPARES_INPUTS
from gridctl.finops.inputs.spend import FORECAST_INPUTS, RESTART_INPUTS
from gridctl.finops.ledger import Ledger
from gridctl.finops.record import Record
from gridctl.finops.report import REPORT
from gridctl.finops.scenario import Scenario
from gridctl.finops.studies import Question

app = typer.Typer(no_args_is_help=True)
_QUIET_S = 2.0


@app.callback()
def finops() -> None:
    """Work out what failures cost, and how many spares to hold.

    An input comes from its flag, else from --prices, --scenario, finops.toml, the fleet's record or a prior.
    Write an uncertain one as LOW..HIGH or LOW..VALUE..HIGH.
    """


@app.command()
@with_scenario(INPUTS)
def goodput(
    context: typer.Context,
    scenario: Scenario,
    record: Record,
    job: Annotated[str, typer.Option(help="Account for this job only.")] = "",
    since: Annotated[str, typer.Option(help="Start at this time: 7d, 12h, or a date (default UTC).")] = "",
    until: Annotated[str, typer.Option(help="End at this time; same format as --since.")] = "",
    output: Output = Format.table,
) -> None:
    """Split GPU-hours into productive time and each kind of loss.

    Adds their cost and energy, and what restarts would have cost. With --nodes, --spares,
    --faults-per-1000-node-days or --recovery-s, or without a record, shows what to expect in 30 days.
    """
    from gridctl.control.hosted.goodput import ledger
    from gridctl.finops.goodput import compute, sections

    what_if = [one.flag for one in MODEL_INPUTS if context.params[one.name] is not None]
    if context.params["no_fleet"]:
        what_if.append("--no-fleet")
    if what_if and (job or since or until):
        raise UsageError(f"--job, --since and --until select from the record: leave out {what_if[0]}")
    found = Ledger() if what_if else ledger(Console.of(context).home, job, since, until)
    result = compute(scenario, found, record)
    show(result, sections(result), output)


@app.command()
@with_scenario(SPARES_INPUTS)
def spares(
    context: typer.Context,
    scenario: Scenario,
    record: Record,
    least_cost: Annotated[
        bool, typer.Option("--least-cost", help="Answer with the cheapest own pool, whatever it covers.")
    ] = False,
    output: Output = Format.table,
) -> None:
    """Size the spare pool, and compare own spares with rented capacity."""
    from gridctl.finops.spares.plan import compute
    from gridctl.finops.spares.sections import sections

    with progress("sizing") as report:
        plan = compute(scenario, record, report, least_cost=least_cost)
    show(plan, sections(plan), output)


@app.command()
@with_scenario(FORECAST_INPUTS)
def forecast(
    context: typer.Context, scenario: Scenario, record: Record, output: Output = Format.table
) -> None:
    """Forecast the monthly cost of failures, spares and checkpoints."""
    from gridctl.finops.spend.forecast import Spread, compute
    from gridctl.finops.spend.forecast_sections import sections

    with progress("simulating") as report:
        result = compute(scenario, record, report)
    rows = [
        {"month": period.month or "all", "item": item, **msgspec.structs.asdict(spread)}
        for period in (*result.months, result.total)
        for item, spread in {
            "total": period.usd,
            **period.items,
            "lost_gpu_h": period.lost_gpu_h,
            "faults": period.faults,
        }.items()
    ]
    columns = key_columns("month", "item", *Spread.__struct_fields__)
    show(result, sections(result), output, columns, rows)


@app.command()
@with_scenario(RESTART_INPUTS)
def restart(
    context: typer.Context, scenario: Scenario, record: Record, output: Output = Format.table
) -> None:
    """Compare restarts with hot-swap for one job: return, break-even, best interval and spares."""
    from gridctl.finops.spend.restart import compute
    from gridctl.finops.spend.restart_sections import sections

    with progress("comparing") as report:
        result = compute(scenario, record, report)
    show(result, sections(result), output)


_HELP = REPORT.options
_FORMS = {f".{form}": form for form in Form} | {".htm": Form.html}


@app.command()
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
    with progress("computing") as report:
        result = REPORT.compute(
            Question(scenario, record, typed, None if context.params["no_fleet"] else call, report)
        )
    output_report("report", result, REPORT.document(result), form, out)


def _form(out: Path | None) -> Form:
    if out is None:
        return Form.md if sys.stdout.isatty() else Form.html
    if out.suffix.lower() not in _FORMS:
        raise UsageError(f"--out {out}: end the name in .html, .md or .json; for a PDF, print the HTML")
    return _FORMS[out.suffix.lower()]


@contextmanager
def progress(what: str, clock: Callable[[], float] = time.monotonic) -> Iterator[Callable[[float], None]]:
    """Yield a function that takes the share that is done.

    A terminal gets one line, which is erased at the end. A log gets a line every two seconds.
    """
    terminal, due_s, shown = sys.stderr.isatty(), clock() + _QUIET_S, ""

    def report(share: float) -> None:
        nonlocal due_s, shown
        if clock() >= due_s:
            due_s, shown = clock() + (0.1 if terminal else _QUIET_S), f"{what}: {share * 100:.0f} %"
            _write(f"\r{shown}" if terminal else f"{shown}\n")

    try:
        yield report
    finally:
        if terminal and shown:
            _write(f"\r{' ' * len(shown)}\r")


def _write(text: str) -> None:
    with suppress(OSError):  # a closed stderr must not cost the result
        sys.stderr.write(text)
        sys.stderr.flush()
