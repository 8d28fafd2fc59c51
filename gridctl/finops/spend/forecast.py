"""Forecast what failures and the protection against them cost, by month."""

from collections.abc import Callable, Iterable, Iterator

import msgspec

from gridctl.finops.figure import FRACTION, Figure, Source, derived, weakest
from gridctl.finops.inputs import Input, common, spares, spend
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend.expected import Expected
from gridctl.finops.spend.hourly import HOURS_PER_MONTH, LABELS
from gridctl.finops.spend.simulation import added, simulate
from gridctl.finops.spend.values import END, Figures, Numbers, Values, at_scores, completed, drawn, uncertain

INPUTS = spend.FORECAST_INPUTS
#: The vendor's repair times to compare, as multiples of the scenario's.
_REPAIR_FACTORS = (0.25, 0.5, 2)
_RESTS_ON: dict[str, tuple[Input, ...]] = {
    "spares": (common.SPARES, *spend.SPARE_PRICES),
    "storage": (common.NODES, spend.JOB_NODES, *spend.STORAGE_INPUTS),
    "faults": (common.NODES, common.FAULT_RATE, spares.CORRELATION, spend.SPELL_DAYS),
    "down_node_h": (*spares.DOWN_INPUTS, spend.SPELL_DAYS),
    "lost_gpu_h": (*spend.TIME_INPUTS, spend.SPELL_DAYS),
}


class Spread(msgspec.Struct, frozen=True, kw_only=True):
    """A quantity over the simulated futures. Means add up; percentiles do not."""

    p10: float
    p50: float
    p90: float
    mean: float
    unit: str
    source: Source


class Period(msgspec.Struct, frozen=True, kw_only=True):
    """A month, or all of them."""

    month: int | None  #: from 1; None: all
    usd: Spread
    items: dict[str, Spread]
    lost_gpu_h: Spread
    faults: Spread
    down_node_h: Spread
    over_budget: Figure | None  #: the chance; None without a budget


class RepairTerms(msgspec.Struct, frozen=True, kw_only=True):
    """The whole period under other terms of repair, with the pool that then costs least."""

    deferred: bool
    repair_h: float
    spares: int
    usd: Figure


class Sensitivity(msgspec.Struct, frozen=True, kw_only=True):
    """The expected cost with one input at each end of its range."""

    input: str
    at_low_usd: float
    at_high_usd: float
    source: Source  #: of the input


class Forecast(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `finops forecast`."""

    total: Period
    months: list[Period]
    expected_usd: Figure
    repair: list[RepairTerms]  #: immediate, deferred, then other repair times
    sensitivity: list[Sensitivity]  #: widest first
    inputs: dict[str, Figure]


def by_month(scenario: Scenario, record: Record) -> list[Period]:
    """Return only the forecast's months. Raises `UsageError`."""
    figures = completed(scenario, record, INPUTS)
    return _periods(figures, simulate(drawn(figures, scenario.count(spend.RUNS))))[:-1]


def compute(
    scenario: Scenario, record: Record, progress: Callable[[float], None] = lambda _: None
) -> Forecast:
    """Return the forecast, and tell `progress` the share that is done. Raises `UsageError`."""
    import numpy as np

    figures = completed(scenario, record, INPUTS)
    central, draws = at_scores(figures, {}), drawn(figures, scenario.count(spend.RUNS))
    terms = [(False, 1.0), (True, 1.0), *((False, factor) for factor in _REPAIR_FACTORS)]

    def simulated(values: Values, done: int) -> Iterator[dict[str, Numbers]]:
        for number, month in enumerate(simulate(values), 1):
            progress((done + number / central[spend.MONTHS]) / (len(terms) + 1))
            yield month

    def expected(values: Values, p10: float, p90: float) -> Figure:
        basis = "the mean at central inputs; the range is P10 to P90"
        return derived(_expected_usd(values), p10, p90, "USD", _estimates(figures), basis)

    *months, total = _periods(figures, simulated(draws, 0))
    repair = []
    for done, (deferred, factor) in enumerate(terms, 1):
        values = _repaired(central, deferred, factor)
        plan = Expected(values).best({}, [central[spend.CHECKPOINT_INTERVAL_S]])
        usd = sum(month["usd"] for month in simulated(_repaired(draws, deferred, factor) | plan, done))
        repair.append(
            RepairTerms(
                deferred=deferred,
                repair_h=central[common.REPAIR_H] * factor,
                spares=plan[common.SPARES],
                usd=expected(values | plan, *np.quantile(usd, (0.1, 0.9))),
            )
        )
    return Forecast(
        total=total,
        months=months,
        expected_usd=expected(central, total.usd.p10, total.usd.p90),
        repair=repair,
        sensitivity=sorted(_sensitivity(figures), key=lambda one: -abs(one.at_high_usd - one.at_low_usd)),
        inputs={one.name: figure for one, figure in figures.items()},
    )


def _repaired(values: Values, deferred: bool, factor: float) -> Values:
    return values | {
        spend.DEFERRED_SHARE: float(deferred),
        spares.DOWN_FRACTION: values[spares.DOWN_FRACTION] * factor,
    }


def _expected_usd(values: Values) -> float:
    return float(Expected(values).hour({}).total_usd * values[spend.MONTHS] * HOURS_PER_MONTH)


def _sensitivity(figures: Figures) -> Iterator[Sensitivity]:
    for one in uncertain(figures):
        low, high = (_expected_usd(at_scores(figures, {one: score})) for score in (-END, END))
        if abs(high - low) >= 0.01:
            yield Sensitivity(input=one.name, at_low_usd=low, at_high_usd=high, source=figures[one].source)


def _estimates(figures: Figures, name: str = "usd") -> list[Figure]:
    """Return what a quantity rests on. A default seed or horizon does not make it a prior."""
    return [
        figures[one]
        for one in _RESTS_ON.get(name, figures)
        if one not in (common.SEED, spend.RUNS, spend.MONTHS)
    ]


def _periods(figures: Figures, months: Iterable[dict[str, Numbers]]) -> list[Period]:
    """Return each month, then their total."""
    found = []
    sums: dict[str, Numbers] = {}
    for number, month in enumerate(months, 1):
        found.append(_period(figures, number, month))
        sums = added(sums, month)
    return [*found, _period(figures, None, sums)]


def _period(figures: Figures, month: int | None, runs: dict[str, Numbers]) -> Period:
    import numpy as np

    def spread(name: str, unit: str) -> Spread:
        p10, p50, p90 = np.quantile(runs[name], (0.1, 0.5, 0.9)).round(2).tolist()
        mean = round(float(np.mean(runs[name])), 2)
        return Spread(
            p10=p10, p50=p50, p90=p90, mean=mean, unit=unit, source=weakest(_estimates(figures, name))
        )

    budget = figures.get(common.BUDGET_USD_PER_MONTH)
    months = 1 if month else figures[spend.MONTHS].value
    return Period(
        month=month,
        usd=spread("usd", "USD"),
        items={item: spread(item, "USD") for item in LABELS},
        lost_gpu_h=spread("lost_gpu_h", "GPU-h"),
        faults=spread("faults", "faults"),
        down_node_h=spread("down_node_h", "node-h"),
        over_budget=chance(runs["usd"] > budget.value * months, _estimates(figures)) if budget else None,
    )


def chance(happened: Numbers, rests_on: Iterable[Figure]) -> Figure:
    """Return the share of the runs in which something happened, with Wilson's interval."""
    runs, share = len(happened), float(happened.mean())
    margin = END * (runs * share * (1 - share) + END**2 / 4) ** 0.5
    low, high = ((runs * share + END**2 / 2 + step) / (runs + END**2) for step in (-margin, margin))
    return derived(
        share,
        max(0, low),
        min(1, high),
        FRACTION,
        rests_on,
        f"{runs:,} runs; the range is the sampling error",
    )
