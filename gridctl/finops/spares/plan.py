"""Size the spare pool, and compare the ways to hold it.

A value is the closed form at the inputs' values. Its interval is the 5th to the 95th percentile over
draws from the inputs' ranges: what is unknown about the mean, not the luck of one year.
"""

from collections.abc import Callable, Iterator, Sequence

import msgspec

from gridctl.finops.figure import FRACTION, Figure, derived
from gridctl.finops.inputs import Input, spares
from gridctl.finops.inputs.common import FAULT_RATE, NODES, SEED, SPARES
from gridctl.finops.record import Record
from gridctl.finops.sampling import at_score
from gridctl.finops.scenario import Scenario
from gridctl.finops.spares.capacity import Costs, Mix, Year
from gridctl.finops.spares.down import Down, enough
from gridctl.finops.spares.fit import IMPLIED, fitted
from gridctl.finops.spend.pool import recommended

OWN, LEAST_COST, CURRENT, BINOMIAL, NONE = "own", "least cost", "current", "binomial", "none"
BURST, RECOMMENDED = "own + burst", "recommended"
#: Percentages of the nodes. Scripts find them in JSON and CSV by these names, which no page shows.
SHARES = {f"briefing {percent} %": percent for percent in (3, 5, 6, 8)}
_DRAWS_MIN, _DRAWS_MAX = 60, 400
_NODE_DRAWS_MAX = 2_000_000
_PAIRS = (("own", "reserved"), ("own", "on_demand"), ("own", "spot"), ("reserved", "on_demand"))
_RESTS_ON = ((), spares.RESERVED_INPUTS, spares.ON_DEMAND_INPUTS, spares.SPOT_INPUTS)  # as in Mix


class Option(msgspec.Struct, frozen=True, kw_only=True):
    """One pool, and its mean year."""

    name: str
    nodes: dict[str, int]  #: by kind
    covered: Figure  #: share of the time in which no node is missing
    meets_confidence: bool  #: at the inputs' values
    wait_node_h_per_year: Figure
    usd_per_year: Figure
    items: dict[str, Figure]  #: their values add up to `usd_per_year`


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `finops spares`."""

    recommended: Figure  #: as in the forecast and the report
    spares: int  #: own spares, for the objective
    objective: str  #: confidence or least_cost
    nodes: int
    confidence: float
    for_confidence: Figure
    for_least_cost: Figure
    binomial: Figure  #: the pool for the confidence if failures were independent
    cheapest: str  #: of `kinds`
    sizes: list[Option]  #: own pools of other sizes
    kinds: list[Option]  #: ways to hold the pool for the confidence
    inputs: dict[str, Figure]

    @property
    def options(self) -> dict[str, Option]:
        return {option.name: option for option in (*self.sizes, *self.kinds)}


def compute(
    scenario: Scenario,
    record: Record,
    progress: Callable[[float], None] = lambda _: None,
    *,
    least_cost: bool = False,
) -> Plan:
    """Return the plan, and tell `progress` the share that is done.

    `least_cost` only chooses which of its two pools is the answer.
    """
    scenario = fitted(scenario, record)
    nodes, confidence = scenario.count(NODES), scenario.value(spares.CONFIDENCE)
    draws = list(_draws(scenario))
    models, binomial = [], []
    for values in draws:
        models.append(Costs(values))
        binomial.append(Down(values[spares.DOWN_FRACTION]).quantile(nodes, confidence))
        progress(0.5 * len(models) / len(draws))
    needed = [enough(model.exceeded, confidence) for model in models]
    best = [model.least_cost() for model in models]

    sizes = {NONE: 0, LEAST_COST: best[0], BINOMIAL: binomial[0]}
    sizes |= {name: _share(nodes, percent) for name, percent in SHARES.items()}
    if scenario.get(SPARES):
        sizes[CURRENT] = scenario.count(SPARES)
    advice = recommended(scenario, record)
    sizes[RECOMMENDED] = round(advice.value)

    mixes = [*((name, Mix(own=size)) for name, size in sizes.items()), *_kinds(models[0], confidence, nodes)]
    options = []
    for name, mix in mixes:
        options.append(_option(name, mix, [model.year(mix) for model in models], scenario))
        progress(0.5 + 0.5 * len(options) / len(mixes))
    kinds = options[len(sizes) :]
    implied = scenario[spares.DOWN_FRACTION].basis == IMPLIED
    return Plan(
        recommended=advice,
        spares=best[0] if least_cost else needed[0],
        objective="least_cost" if least_cost else "confidence",
        nodes=nodes,
        confidence=confidence,
        for_confidence=_figure(needed, "nodes", scenario, spares.DOWN_INPUTS),
        for_least_cost=_figure(best, "nodes", scenario, spares.OWN_INPUTS),
        binomial=_figure(binomial, "nodes", scenario, (NODES, spares.DOWN_FRACTION)),
        cheapest=min(kinds, key=lambda one: one.usd_per_year.value).name,
        sizes=options[: len(sizes)],
        kinds=kinds,
        inputs=scenario.used(one for one in spares.INPUTS if implied or one is not FAULT_RATE),
    )


def _draws(scenario: Scenario) -> Iterator[dict[Input, float]]:
    """Yield the inputs' values, then draws from their ranges."""
    import numpy as np
    from scipy.special import ndtri

    count = min(_DRAWS_MAX, max(_DRAWS_MIN, _NODE_DRAWS_MAX // scenario.count(NODES)))
    scores = ndtri((np.arange(count) + 0.5) / count)  # a Latin hypercube: few draws cover each range
    rng = np.random.default_rng(scenario.count(SEED))
    columns = [at_score(one, scenario[one], rng.permutation(scores)) for one in spares.COST_INPUTS]
    yield {one: scenario.value(one) for one in spares.COST_INPUTS}
    for row in zip(*columns, strict=True):
        yield dict(zip(spares.COST_INPUTS, map(float, row), strict=True))


def _share(nodes: int, percent: int) -> int:
    return -(-nodes * percent // 100)


def _kinds(costs: Costs, confidence: float, nodes: int) -> Iterator[tuple[str, Mix]]:
    size = enough(costs.exceeded, confidence)
    for kind in Mix._fields if size else (OWN,):
        yield kind.replace("_", "-"), Mix(**{kind: size})
    for pair in _PAIRS if size > 1 else ():
        yield " + ".join(pair).replace("_", "-"), costs.best_split(size, *pair)
    if (burst := costs.burst(confidence)).own < size:
        yield BURST, burst
    if (own := _share(nodes, 6)) < size:
        yield "6 % + on-demand", Mix(own=own, on_demand=size - own)


def _option(name: str, mix: Mix, years: Sequence[Year], scenario: Scenario) -> Option:
    rented = [one for count, inputs in zip(mix, _RESTS_ON, strict=True) if count for one in inputs]
    cover, cost = (*spares.DOWN_INPUTS, *rented), (*spares.OWN_INPUTS, *rented)
    return Option(
        name=name,
        nodes=mix._asdict(),
        covered=_figure([year.covered for year in years], FRACTION, scenario, cover),
        meets_confidence=years[0].covered >= scenario.value(spares.CONFIDENCE) - 1e-11,
        wait_node_h_per_year=_figure([year.wait_node_h for year in years], "node-h", scenario, cover),
        usd_per_year=_figure([year.total_usd for year in years], "USD", scenario, cost),
        items={
            item: _figure([year.usd[item] for year in years], "USD", scenario, cost) for item in years[0].usd
        },
    )


def _figure(results: Sequence[float], unit: str, scenario: Scenario, rests_on: Sequence[Input]) -> Figure:
    """Return the first result, with the interval of the others."""
    drawn = sorted(results[1:])
    tail = len(drawn) // 20
    return derived(results[0], drawn[tail], drawn[-1 - tail], unit, scenario.used(rests_on).values())
