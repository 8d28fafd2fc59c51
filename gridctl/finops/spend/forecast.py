"""Forecast what failures and the protection against them cost, by month."""

from collections.abc import Callable, Iterable, Iterator

import msgspec

from gridctl.finops.figure import FRACTION, Figure, Source, derived, weakest
from gridctl.finops.inputs import Input, common, spares, spend
from gridctl.finops.inputs.common import NODES, SEED, SPARES
from gridctl.finops.inputs.spares import CORRELATION
from gridctl.finops.inputs.spend import MONTHS, RUNS, SPELL_DAYS, SWAP_SUCCESS
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend.expected import Expected
from gridctl.finops.spend.hourly import (
    HOURS_PER_MONTH,
    LABELS,
    down_fraction,
    faults_per_h,
    hour,
    idled_nodes,
)
from gridctl.finops.spend.pool import recommended, with_pool
from gridctl.finops.spend.values import END, Figures, Numbers, Values, at_scores, completed, drawn, uncertain

INPUTS = spend.FORECAST_INPUTS
#: The vendor's repair times to compare, as multiples of the scenario's.
_REPAIR_FACTORS = (0.25, 0.5, 2)
_BASIS = "the mean at central inputs; the range is P10 to P90"
_RESTS_ON: dict[str, tuple[Input, ...]] = {
    "spares": (common.SPARES, *spend.SPARE_PRICES),
    "storage": (common.NODES, spend.JOB_NODES, *spend.STORAGE_INPUTS),
    "faults": (common.NODES, common.FAULT_RATE, spares.CORRELATION, spend.SPELL_DAYS),
    "down_node_h": (*spares.DOWN_INPUTS, spend.SPELL_DAYS),
    "lost_gpu_h": (*spend.TIME_INPUTS, spend.SPELL_DAYS),
}
_STEPS_PER_MONTH = 4
_STEP_H = HOURS_PER_MONTH / _STEPS_PER_MONTH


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


class Pool(msgspec.Struct, frozen=True, kw_only=True):
    """The whole period with a pool of one size, at central inputs."""

    spares: int
    covered: float  #: share of the time in which every failed node has a spare
    usd: float


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """The whole period at central inputs, so that all values add up. Ranges are P10 to P90."""

    recommended: Figure  #: spares
    held: int | None  #: the fleet's or the scenario's pool
    spares: int  #: the pool that the other figures are for
    usd: Figure
    dearer: float  #: the share of the simulated futures that cost more
    items: dict[str, Figure]
    gpu_h: float  #: of working nodes and spares
    lost_gpu_h: Figure  #: by jobs
    spare_gpu_h: float
    goodput: Figure  #: the share of `gpu_h` that is neither
    pools: list[Pool]


class Forecast(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `finops forecast`."""

    answer: Answer
    total: Period
    months: list[Period]
    expected_usd: Figure
    repair: list[RepairTerms]  #: immediate, deferred, then other repair times
    sensitivity: list[Sensitivity]  #: widest first
    inputs: dict[str, Figure]


def by_month(scenario: Scenario, record: Record) -> list[Period]:
    """Return only the forecast's months. Raises `UsageError`."""
    figures = completed(with_pool(scenario, record), record, INPUTS)
    return _periods(figures, simulate(drawn(figures, scenario.count(spend.RUNS))))[:-1]


def compute(
    scenario: Scenario,
    record: Record,
    progress: Callable[[float], None] = lambda _: None,
    *,
    advised: bool = False,
) -> Forecast:
    """Return the forecast, and tell `progress` the share that is done. Raises `UsageError`.

    It is for the scenario's pool. If there is none, or if `advised`, it is for the recommended one.
    """
    import numpy as np

    advice, held = recommended(scenario, record), scenario.get(common.SPARES)
    pool = held if held and not advised else advice
    figures = completed(scenario.overridden({common.SPARES.name: pool}), record, INPUTS)
    central, draws = at_scores(figures, {}), drawn(figures, scenario.count(spend.RUNS))
    terms = [(False, 1.0), (True, 1.0), *((False, factor) for factor in _REPAIR_FACTORS)]

    def simulated(values: Values, done: int) -> Iterator[dict[str, Numbers]]:
        for number, month in enumerate(simulate(values), 1):
            progress((done + number / central[spend.MONTHS]) / (len(terms) + 1))
            yield month

    def expected(values: Values, p10: float, p90: float) -> Figure:
        return derived(_expected_usd(values), p10, p90, "USD", _estimates(figures), _BASIS)

    costs = []

    def noted(months: Iterable[dict[str, Numbers]]) -> Iterator[dict[str, Numbers]]:
        for month in months:
            costs.append(month["usd"])
            yield month

    *months, total = _periods(figures, noted(simulated(draws, 0)))
    answer = _answer(figures, total, sum(costs), advice, held)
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
        answer=answer,
        total=total,
        months=months,
        expected_usd=answer.usd,
        repair=repair,
        sensitivity=sorted(_sensitivity(figures), key=lambda one: -abs(one.at_high_usd - one.at_low_usd)),
        inputs={one.name: figure for one, figure in figures.items()},
    )


def _answer(
    figures: Figures, total: Period, runs_usd: Numbers, advice: Figure, held: Figure | None
) -> Answer:
    central = at_scores(figures, {})
    model, hours = Expected(central), central[spend.MONTHS] * HOURS_PER_MONTH
    mean, best = model.hour({}), round(advice.value)

    def figure(per_h: Numbers, spread: Spread, name: str) -> Figure:
        return derived(per_h * hours, spread.p10, spread.p90, spread.unit, _estimates(figures, name), _BASIS)

    usd, lost = (
        figure(mean.total_usd, total.usd, "usd"),
        figure(mean.lost_gpu_h, total.lost_gpu_h, "lost_gpu_h"),
    )
    job_gpu_h, spare_gpu_h = (
        central[one] * central[common.GPUS_PER_NODE] * hours for one in (common.NODES, common.SPARES)
    )
    gpu_h = job_gpu_h + spare_gpu_h
    value, low, high = (max(0.0, job_gpu_h - end) / gpu_h for end in (lost.value, lost.high, lost.low))
    step = max(1, best // 4)
    sizes = {round((held or advice).value), *(max(0, best + step * far) for far in range(-2, 3))}
    return Answer(
        recommended=advice,
        held=round(held.value) if held else None,
        spares=round(central[common.SPARES]),
        usd=usd,
        dearer=float((runs_usd > usd.value + 0.005).mean()),
        items={item: figure(mean.usd[item], total.items[item], item) for item in LABELS},
        gpu_h=gpu_h,
        lost_gpu_h=lost,
        spare_gpu_h=spare_gpu_h,
        goodput=derived(value, low, high, FRACTION, [lost], _BASIS),
        pools=[
            Pool(
                spares=size,
                covered=model.covered(size),
                usd=float(model.hour({common.SPARES: size}).total_usd * hours),
            )
            for size in sorted(sizes)
        ],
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


def simulate(values: Values) -> Iterator[dict[str, Numbers]]:
    """Yield each month's cost items, usd, lost_gpu_h, faults and down_node_h, with an entry for each run.

    A run passes through spells. Each has its own chance that a node is down, drawn from a beta distribution,
    so that the nodes down at one moment follow the beta-binomial of `finops spares`.
    """
    import numpy as np

    random = np.random.default_rng(round(values[SEED]))
    runs, nodes = round(values[RUNS]), round(values[NODES])
    mean = np.broadcast_to(down_fraction(values), runs)
    weight = 1 / np.maximum(values[CORRELATION], 1e-12) - 1
    varies = (mean > 0) & (mean < 1) & (values[CORRELATION] > 0)
    lasts = np.exp(-_STEP_H / 24 / values[SPELL_DAYS])
    level, ended = mean.copy(), varies
    for _ in range(round(values[MONTHS])):
        month: dict[str, Numbers] = {}
        for _ in range(_STEPS_PER_MONTH):
            level[ended] = random.beta((mean * weight)[ended], ((1 - mean) * weight)[ended])
            ended = varies & (random.random(runs) > lasts)
            down = random.binomial(nodes, level)
            faults = random.poisson(np.maximum(0, faults_per_h(values, level)) * _STEP_H)
            swaps = random.binomial(faults, values[SWAP_SUCCESS] * (down < values[SPARES]))
            idle_share = np.clip((down - values[SPARES]) * idled_nodes(values) / nodes, 0, 1)
            cost = hour(values, swaps / _STEP_H, (faults - swaps) / _STEP_H, idle_share)
            per_h = cost.usd | {"usd": cost.total_usd, "lost_gpu_h": cost.lost_gpu_h, "down_node_h": down}
            step = {name: rate * _STEP_H for name, rate in per_h.items()} | {"faults": faults}
            month = added(month, step)
        yield month


def added(sums: dict[str, Numbers], more: dict[str, Numbers]) -> dict[str, Numbers]:
    """Return the sums with one more period."""
    return {name: sums.get(name, 0.0) + amount for name, amount in more.items()}
