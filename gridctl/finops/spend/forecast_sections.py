"""Lay out the forecast."""

from gridagent.plural import plural
from gridctl.finops.figure import FRACTION, PRIOR, amount
from gridctl.finops.inputs.common import BUDGET_USD_PER_MONTH, SPARES
from gridctl.finops.inputs.spend import EGRESS_SHARE, JOB_NODES, REPAIR_WINDOW_DAYS
from gridctl.finops.scenario import assumptions
from gridctl.finops.spend.forecast import Forecast, Period, Spread
from gridctl.finops.spend.hourly import LABELS
from gridctl.history.report.charts import Band, Point, Swing, Tornado
from gridctl.history.report.document import Section, Table, Text

_SWINGS_MAX = 8


def summary(result: Forecast) -> list[str]:
    """Return the forecast in plain sentences."""
    total = result.total
    p10, p50, p90, _ = _amounts(total.usd)
    found = [
        f"Over {plural(len(result.months), 'month')}, failures, checkpoints and"
        f" {plural(round(result.inputs[SPARES.name].value), 'spare')} will cost about {p50}:"
        f" {p10} to {p90} in eight cases of ten ({total.usd.source})."
    ]
    if result.inputs[JOB_NODES.name].source == PRIOR:
        found.append("This takes all nodes as one job; smaller jobs lose less to each fault.")
    if (billed := result.inputs[EGRESS_SHARE.name]).source == PRIOR:
        found.append(f"It assumes that {billed.text} of checkpoint traffic is billed.")
    if total.over_budget:
        found.append(
            f"A budget of {result.inputs[BUDGET_USD_PER_MONTH.name].text} is too small in"
            f" {amount(total.over_budget.value, FRACTION, 2)} of the simulated cases."
        )
    return found


def sections(result: Forecast) -> list[Section]:
    """Return the sections for the terminal, the console and the report."""
    budget = result.inputs.get(BUDGET_USD_PER_MONTH.name)
    points = [Point(f"month {one.month}", one.usd.p10, one.usd.p50, one.usd.p90) for one in result.months]
    band = Band("Spend by month", "USD", points, budget.value if budget else None)
    return [
        Section("Spend forecast", [Text(" ".join(summary(result))), band]),
        Section(
            "Where it goes",
            [_items(result.total), Text("The means add up to the total; percentiles do not.")],
        ),
        _repair(result),
        _sensitivity(result),
        assumptions(result.inputs),
    ]


def _amounts(spread: Spread) -> list[str]:
    unit = "USD" if spread.unit == "USD" else ""
    return [amount(one, unit) for one in (spread.p10, spread.p50, spread.p90, spread.mean)]


def _items(total: Period) -> Table:
    spreads = {LABELS[item]: spread for item, spread in total.items.items()}
    spreads |= {"total": total.usd, "lost GPU-hours": total.lost_gpu_h, "faults": total.faults}
    rows = [[name, *_amounts(spread), spread.source] for name, spread in spreads.items()]
    return Table(["item", "P10", "P50", "P90", "mean", "source"], rows)


def _repair(result: Forecast) -> Section:
    immediate, deferred = (one.usd for one in result.repair[:2])
    more_usd = deferred.value - immediate.value
    verdict = (
        f"Deferring repairs to a visit every {result.inputs[REPAIR_WINDOW_DAYS.name].text} costs"
        f" {amount(round(abs(more_usd)), 'USD', 2)} {'more' if more_usd > 0 else 'less'}"
        f" than immediate repair, at central inputs ({deferred.source}). Each row has its cheapest pool."
        " What a shorter repair time saves is the most to pay a vendor for it."
        " Expected costs leave out the doubt about the inputs, which the percentiles include."
    )
    rows = [
        [
            "deferred" if one.deferred else "immediate",
            amount(one.repair_h, "h"),
            f"{one.spares:,}",
            one.usd.text,
            one.usd.interval,
        ]
        for one in sorted(result.repair, key=lambda one: (one.deferred, one.repair_h))
    ]
    return Section(
        "Terms of repair",
        [Text(verdict), Table(["repair", "vendor's time", "spares", "expected", "P10 to P90"], rows)],
    )


def _sensitivity(result: Forecast) -> Section:
    title = "Which input matters most"
    if not result.sensitivity:
        return Section(title, [Text("No input has a range that moves the cost. Write one as LOW..HIGH.")])
    first = result.sensitivity[0]
    swings = [Swing(one.input, one.at_low_usd, one.at_high_usd) for one in result.sensitivity[:_SWINGS_MAX]]
    return Section(
        title,
        [
            Text(f"{first.input} matters most. It is {result.inputs[first.input]}, {first.source}."),
            Tornado(
                "Expected cost at the ends of each input's range", "USD", result.expected_usd.value, swings
            ),
        ],
    )
