"""Compare restarts with hot-swap for one job.

Each side gets its own best checkpoint interval and pool, so hot-swap takes no credit for mere tuning.
"""

import math
from collections.abc import Callable, Sequence

import msgspec

from gridctl.finops.figure import FRACTION, Figure, Source, derived, weakest
from gridctl.finops.inputs.common import EGRESS_USD_PER_TB, FAULT_RATE, NODES, REPAIR_H, SEED, SPARES
from gridctl.finops.inputs.spares import DOWN_FRACTION
from gridctl.finops.inputs.spend import (
    ADOPTION_USD,
    CHECKPOINT_INTERVAL_S,
    JOB_DAYS,
    JOB_NODES,
    RESTART_INPUTS,
    RESTART_MULTIPLIER,
    SWAP_OVERHEAD,
    SWAP_SUCCESS,
)
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend.expected import Expected
from gridctl.finops.spend.forecast import chance
from gridctl.finops.spend.hourly import TINY, Hour
from gridctl.finops.spend.pool import with_pool
from gridctl.finops.spend.values import END, Figures, Numbers, Values, at_scores, completed, sampled

INPUTS = RESTART_INPUTS
#: The scenarios' factors on a restart's cost, and their prices of a TB.
MULTIPLIERS = (1, 2, 5)
USD_PER_TB = (20, 40, 60)
#: Round intervals from ten seconds to a day. The cost is flat around its least.
INTERVALS_S = (
    *(10, 15, 20, 30, 45, 60, 90),
    *range(120, 1200, 60),
    *range(1200, 7200, 300),
    *range(7200, 21_600, 900),
    *range(21_600, 86_401, 3600),
)
_DRAWS = 400
#: The fault rates between which a break-even is sought.
_RATES = (0.001, 0.1, 0.3, 1, 3, 10, 30, 100, 1000)
_PLANNED = (SPARES, CHECKPOINT_INTERVAL_S, SWAP_SUCCESS, RESTART_MULTIPLIER, EGRESS_USD_PER_TB)
_RESTARTS: Values = {SWAP_SUCCESS: 0.0}


class Strategy(msgspec.Struct, frozen=True, kw_only=True):
    """What failures cost over the job's days, without the cost of adoption."""

    spares: int
    checkpoint_interval_s: float
    usd: Figure
    lost_gpu_h: Figure
    items: dict[str, Figure]


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """One scenario, and the best plan with hot-swap in it."""

    restart_multiplier: float
    egress_usd_per_tb: float
    spares: int
    checkpoint_interval_s: float
    net_saving_usd: Figure


class BreakEven(msgspec.Struct, frozen=True, kw_only=True):
    """A figure in which None stands for never."""

    value: float | None
    low: float | None
    high: float | None
    unit: str
    source: Source
    basis: str


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `finops restart`."""

    restart: Strategy
    hot_swap: Strategy
    restart_as_set: Strategy
    hot_swap_as_set: Strategy
    net_saving_usd: Figure  #: after adoption
    spend_usd: Figure  #: adoption, and the rise of every item that hot-swap makes dearer
    return_on_spend: Figure | None  #: None if nothing is spent
    pays: Figure  #: the chance of a net saving
    break_even_days: BreakEven
    break_even_fault_rate: BreakEven
    scenarios: list[Case]
    inputs: dict[str, Figure]


def compute(
    scenario: Scenario, record: Record, progress: Callable[[float], None] = lambda _: None
) -> Comparison:
    """Return the comparison, and tell `progress` the share that is done. Raises `UsageError`."""
    import numpy as np

    figures = completed(with_pool(_one_job(scenario), record), record, INPUTS)
    rests_on = [one for name, one in figures.items() if name not in (SEED, JOB_NODES)]
    samples = sampled(figures, _DRAWS)
    central = samples[0]
    model, hours = Expected(central), central[JOB_DAYS] * 24
    cases: list[Values] = [
        {RESTART_MULTIPLIER: times, EGRESS_USD_PER_TB: usd} for times in MULTIPLIERS for usd in USD_PER_TB
    ]
    # In pairs of restart and hot-swap: the best, those of the cases, those as set.
    plans = [*(plan for case in ({}, *cases) for plan in _best_pair(model, central, case)), _RESTARTS, {}]
    cost = _priced(samples, plans, lambda share: progress(0.8 * share))
    usd = cost.total_usd * hours

    def figure(results: Numbers, unit: str = "USD") -> Figure:
        low, high = np.quantile(results[1:], (0.05, 0.95))
        return derived(results[0], low, high, unit, rests_on, "a mean; the range is that of the inputs")

    def strategy(index: int) -> Strategy:
        plan = central | plans[index]
        return Strategy(
            spares=round(plan[SPARES]),
            checkpoint_interval_s=plan[CHECKPOINT_INTERVAL_S],
            usd=figure(usd[index]),
            lost_gpu_h=figure(cost.lost_gpu_h[index] * hours, "GPU-h"),
            items={item: figure(by_plan[index] * hours) for item, by_plan in cost.usd.items()},
        )

    adoption_usd = np.array([sample[ADOPTION_USD] for sample in samples])
    net_usd = (usd[::2] - usd[1::2] - adoption_usd).round(2)
    spend_usd = adoption_usd + hours * sum(np.maximum(0, item[1] - item[0]) for item in cost.usd.values())
    return Comparison(
        restart=strategy(0),
        hot_swap=strategy(1),
        restart_as_set=strategy(-2),
        hot_swap_as_set=strategy(-1),
        net_saving_usd=figure(net_usd[0]),
        spend_usd=figure(spend_usd),
        return_on_spend=figure(net_usd[0] / spend_usd.clip(min=0.01), FRACTION)
        if spend_usd[0] >= 0.01
        else None,
        pays=chance(net_usd[0][1:] > 0, rests_on),
        break_even_days=_payback(adoption_usd, (usd[0] - usd[1]) / central[JOB_DAYS], weakest(rests_on)),
        break_even_fault_rate=_fault_rate(
            figures, weakest(rests_on), lambda share: progress(0.8 + 0.2 * share)
        ),
        scenarios=[
            Case(
                restart_multiplier=plan[RESTART_MULTIPLIER],
                egress_usd_per_tb=plan[EGRESS_USD_PER_TB],
                spares=plan[SPARES],
                checkpoint_interval_s=plan[CHECKPOINT_INTERVAL_S],
                net_saving_usd=figure(saved),
            )
            for plan, saved in zip(plans[3:-2:2], net_usd[1:-1], strict=True)
        ],
        inputs={one.name: found for one, found in figures.items() if one is not JOB_NODES},
    )


def _one_job(scenario: Scenario) -> Scenario:
    """Shrink the fleet to the job, which is not charged for a whole fleet's measured spares."""
    job, fleet = scenario.get(JOB_NODES), scenario.get(NODES)
    if job is None or (fleet and fleet.value == job.value):
        return scenario
    kept = {
        name: one
        for name, one in scenario.figures.items()
        if name != SPARES.name or scenario.configured(SPARES)
    }
    return Scenario(kept | {NODES.name: job})


def _best_pair(model: Expected, values: Values, case: Values) -> list[Values]:
    intervals_s = sorted({*INTERVALS_S, values[CHECKPOINT_INTERVAL_S]})
    return [model.best(plan, intervals_s) for plan in (case | _RESTARTS, case)]


def _priced(samples: Sequence[Values], plans: Sequence[Values], progress: Callable[[float], None]) -> Hour:
    """Return the mean hour by plan and sample. A plan is chosen before the true inputs are known."""
    import numpy as np

    found = []
    for done, sample in enumerate(samples, 1):
        columns = {one: np.array([plan.get(one, sample[one]) for plan in plans]) for one in _PLANNED}
        found.append(Expected(sample).hour(columns))
        progress(done / len(samples))
    usd = {item: np.array([one.usd[item] for one in found]).T for item in found[0].usd}
    return Hour(usd, np.array([one.lost_gpu_h for one in found]).T)


def _payback(adoption_usd: Numbers, saved_usd_per_day: Numbers, source: Source) -> BreakEven:
    import numpy as np

    days = np.where(saved_usd_per_day >= 0.01, adoption_usd / saved_usd_per_day.clip(min=TINY), math.inf)
    ends = np.quantile(days[1:], (0.05, 0.95), method="nearest")
    return _break_even([days[0], *ends], "days", source, "until the savings have paid for adoption")


def _fault_rate(figures: Figures, source: Source, progress: Callable[[float], None]) -> BreakEven:
    rates = []
    for score in (0, -END, END):
        rates.append(
            _paying_rate(
                at_scores(figures, {ADOPTION_USD: score, SWAP_OVERHEAD: score, SWAP_SUCCESS: -score})
            )
        )
        progress(len(rates) / 3)
    basis = "the range has adoption_usd, swap_overhead and swap_success at their best and worst"
    return _break_even(rates, FAULT_RATE.unit, source, basis)


def _paying_rate(values: Values) -> float:
    """Return the least fault rate at which hot-swap pays within the job, or infinity."""
    now = values[FAULT_RATE]
    down_per_fault = values[DOWN_FRACTION] / now if now else values[REPAIR_H] / 24_000

    def pays(rate: float) -> bool:
        model = Expected(values | {FAULT_RATE: rate, DOWN_FRACTION: rate * down_per_fault})
        restart, swap = (model.hour(plan).total_usd for plan in _best_pair(model, values, {}))
        return bool((restart - swap) * values[JOB_DAYS] * 24 > values[ADOPTION_USD] + 0.005)

    # From below, because neither way trains at all at the highest rates.
    low = 0.0
    for high in sorted({*_RATES, now}):
        if pays(high):
            while low and high > low * 1.005:
                middle = math.sqrt(low * high)
                low, high = (low, middle) if pays(middle) else (middle, high)
            return float(high)
        low = high
    return math.inf


def _break_even(found: Sequence[float], unit: str, source: Source, basis: str) -> BreakEven:
    value, low, high = (float(one) if one < math.inf else None for one in (found[0], min(found), max(found)))
    return BreakEven(value=value, low=low, high=high, unit=unit, source=source, basis=basis)
