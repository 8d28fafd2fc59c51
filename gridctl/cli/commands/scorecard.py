"""`gridctl scorecard`: rate the fleet, its node classes and candidates."""

from pathlib import Path
from typing import Annotated

import typer

from gridctl.cli.context import Console
from gridctl.cli.output import Format
from gridctl.cli.page import Output
from gridctl.cli.scenario import show, with_scenario
from gridctl.finops.inputs.scorecard import INPUTS
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.scorecard import fleet as fleet_card
from gridctl.finops.scorecard import fleet_sections

app = typer.Typer(no_args_is_help=True)


@app.callback()
def scorecard() -> None:
    """Rate the fleet, its node classes and nodes on offer."""


@app.command()
@with_scenario(fleet_card.INPUTS)
def fleet(context: typer.Context, scenario: Scenario, record: Record, output: Output = Format.table) -> None:
    """Rate the fleet's resilience as Low, Standard or High.

    The metrics are failure rate, recovery time, spare share and the cost of a recovered GPU-hour.
    """
    result = fleet_card.compute(scenario, record)
    show(result, fleet_sections.sections(result), output)


@app.command()
@with_scenario(INPUTS)
def nodes(
    context: typer.Context,
    scenario: Scenario,
    record: Record,
    candidates: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Read vendors' figures from a CSV file.")
    ] = None,
    validation: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Read validation losses from a CSV file.")
    ] = None,
    output: Output = Format.table,
) -> None:
    """Score node classes and nodes on offer for hot-swap.

    An unknown never counts as met. Each class has its MTBF, MTTR, faults and the losses around its swaps.
    """
    from gridctl.control.hosted.scorecard import classes
    from gridctl.finops.scorecard.candidates import read_candidates
    from gridctl.finops.scorecard.node_sections import sections
    from gridctl.finops.scorecard.nodes import compute
    from gridctl.finops.scorecard.validation import with_validation

    offered = read_candidates(candidates) if candidates else []
    own = classes(Console.of(context).home) if record.nodes else []
    result = compute(scenario, with_validation(own, validation) if validation else own, offered)
    show(result, sections(result), output)
