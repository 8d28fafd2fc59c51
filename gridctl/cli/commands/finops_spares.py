"""`gridctl finops spares`."""

from typing import Annotated

import typer

from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.cli.progress import progress
from gridctl.cli.scenario import show, with_scenario
from gridctl.finops.inputs.spares import INPUTS
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spares.plan import compute
from gridctl.finops.spares.sections import sections


@with_scenario(INPUTS)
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
    with progress("sizing") as report:
        plan = compute(scenario, record, report, least_cost=least_cost)
    show(plan, sections(plan), output)
