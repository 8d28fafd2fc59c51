"""`gridctl finops goodput`: where the GPU-hours went."""

from typing import Annotated

import typer

from gridctl.cli.context import Console
from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.cli.scenario import show, with_scenario
from gridctl.errors import UsageError
from gridctl.finops.goodput import INPUTS, MODEL_INPUTS, compute, sections
from gridctl.finops.ledger import Ledger
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario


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

    what_if = [one.flag for one in MODEL_INPUTS if context.params[one.name] is not None]
    what_if += ["--no-fleet"] * context.params["no_fleet"]
    if what_if and (job or since or until):
        raise UsageError(f"--job, --since and --until select from the record: leave out {what_if[0]}")
    found = Ledger() if what_if else ledger(Console.of(context).home, job, since, until)
    result = compute(scenario, found, record)
    show(result, sections(result), output)
