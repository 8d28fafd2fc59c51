"""The weekly review's budget against the forecast, and the thresholds that were crossed. Pure."""

from collections.abc import Iterator

from gridagent.common.plural import plural
from gridctl.finops.figure import FRACTION, amount
from gridctl.finops.inputs.common import BUDGET_USD_PER_MONTH, NODES
from gridctl.finops.inputs.spend import MONTHS
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.scorecard import fleet
from gridctl.finops.spend.forecast import Period, by_month
from gridctl.history.review.facts import Budget, Review


def outlook(record: Record, review: Review) -> Budget:
    """Set the coming month beside the budget, and the week beside the forecast. Raises `UsageError`."""
    scenario = Scenario(record.figures).at(MONTHS, 1)
    if not scenario.get(NODES):
        return Budget(summary="no forecast: no node is on record")
    (month,) = by_month(scenario, record)
    usd, limit = month.usd, scenario.get(BUDGET_USD_PER_MONTH)
    low, median, high = (amount(value, "USD") for value in (usd.p10, usd.p50, usd.p90))
    against = f"No budget is set ({BUDGET_USD_PER_MONTH.name} in finops.toml)."
    if limit and month.over_budget:
        chance = amount(month.over_budget.value, FRACTION, 2)
        against = f"The budget of {limit.text} is exceeded in {chance} of the simulated months."
    return Budget(
        summary=f"As of today, failures and the protection against them are forecast to cost {median} a month"
        f" (P10 {low}, P90 {high}; source: {usd.source}). {against}",
        budget_usd_per_month=limit.value if limit else None,
        p10_usd=usd.p10,
        p50_usd=usd.p50,
        p90_usd=usd.p90,
        source=usd.source,
        over_budget=month.over_budget.value if month.over_budget else None,
        crossed=[*_crossed(scenario, record, month, review)],
    )


def _crossed(scenario: Scenario, record: Record, month: Period, review: Review) -> Iterator[str]:
    if (limit := scenario.get(BUDGET_USD_PER_MONTH)) and month.usd.p90 > limit.value:
        name, usd = ("P50", month.usd.p50) if month.usd.p50 > limit.value else ("P90", month.usd.p90)
        yield f"the forecast's {name} is {amount(usd - limit.value, 'USD')} over the monthly budget"
    if review.faults > max(1, month.faults.p90):
        yield f"{plural(review.faults, 'fault')} in the week: a month's P90 is {amount(month.faults.p90)}"
    if review.spares.nodes_least == 0 and review.spares.taken:
        yield "spares were needed, and for part of the week there was none"
    for target in review.targets:
        if target.missed:
            yield f"the error budget of the objective {target.name} is spent"
    for one in fleet.compute(scenario, record).metrics.values():
        if one.best in fleet.RATINGS[:2]:
            yield f"{one.title} is {one.figure}, short of the scorecard's Standard"
