"""`gridctl finops forecast` and `gridctl finops restart`."""

from operator import itemgetter

import msgspec
import typer

from gridctl.cli.output import Column, Format
from gridctl.cli.page import Output
from gridctl.cli.progress import progress
from gridctl.cli.scenario import show, with_scenario
from gridctl.finops.inputs.spend import FORECAST_INPUTS, RESTART_INPUTS
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario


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
    columns = [Column(name, itemgetter(name)) for name in ("month", "item", *Spread.__struct_fields__)]
    show(result, sections(result), output, columns, rows)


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
