"""Lay out a spare plan."""

from collections.abc import Sequence

from gridctl.finops.figure import FRACTION, MEASURED, PRIOR, Figure, amount, weakest
from gridctl.finops.inputs.spares import CORRELATION
from gridctl.finops.scenario import Scenario, assumptions
from gridctl.finops.spares.plan import BINOMIAL, BURST, CURRENT, LEAST_COST, NONE, OWN, Option, Plan
from gridctl.history.report.charts import Bar, Bars, Part, Stack
from gridctl.history.report.document import Section, Table, Text

_TESTED_NODES = 400


def summary(plan: Plan) -> list[str]:
    """Return the two answers in plain sentences, the objective's first."""
    options = plan.options
    lines = [
        f"For {_plural(plan.nodes, 'node')}, a pool of {_count(plan.for_confidence)} replaces every failed"
        f" node {amount(plan.confidence, FRACTION, 6)} of the time. With the work lost while it is empty,"
        f" it costs {options[OWN].usd_per_year} a year.",
        f"Of own pools, {_count(plan.for_least_cost)} would cost least: {options[LEAST_COST].usd_per_year}"
        f" a year with the lost work"
        + (f", against {options[NONE].usd_per_year} with none." if plan.for_least_cost.value else "."),
    ]
    return lines if plan.objective == "confidence" else lines[::-1]


def sections(plan: Plan) -> list[Section]:
    """Return the answer, the two comparisons and the inputs."""
    options = plan.options
    notes = [
        f"Independent failures (a binomial) would need {_count(plan.binomial)},"
        f" enough for {options[BINOMIAL].covered.text} of the time."
    ]
    if CURRENT in options:
        notes.append(f"The current pool is enough for {options[CURRENT].covered} of the time.")
    measured, usual = plan.inputs[CORRELATION.name], Scenario()[CORRELATION]
    if measured.source == MEASURED and measured.value < usual.value:
        notes.append(
            "Failures clustered less in this record than in the public trace. A calm record can promise"
            f" too small a pool: compare with a correlation of {usual.text}."
        )
    if plan.nodes > _TESTED_NODES and measured.source == PRIOR:
        notes.append(f"The correlation is that of {_TESTED_NODES} nodes; a larger fleet's may be lower.")
    if plan.for_least_cost.source == PRIOR:
        notes.append("These figures rest on priors: see the inputs, and set your own before you buy.")
    sizes = [(one.name, one) for one in plan.sizes] + [("confidence", options[OWN])]
    sizes.sort(key=lambda named: named[1].nodes[OWN])
    kinds = [(one.name, one) for one in plan.kinds]
    cheapest = options[plan.cheapest]
    parts = [Part(item, usd.value) for item, usd in cheapest.items.items() if usd.value]
    return [
        Section("Spare pool", [*map(Text, summary(plan)), Text(" ".join(notes))]),
        Section("Own spares: how many", [_table(sizes), _bars(sizes, LEAST_COST)]),
        Section(
            "Own or rented",
            [
                Text(_verdict(plan)),
                _table(kinds),
                _bars(kinds, plan.cheapest),
                Stack(f"A year of the cheapest: {cheapest.name}", "USD", parts),
            ],
        ),
        assumptions(plan.inputs),
    ]


def _count(figure: Figure) -> str:
    interval = f" ({figure.low:,.0f} to {figure.high:,.0f})" if figure.low < figure.high else ""
    return _plural(figure.value, "spare") + interval


def _plural(count: float, noun: str) -> str:
    return f"{count:,.0f} {noun}{'s' * (count != 1)}"


def _verdict(plan: Plan) -> str:
    cheapest = plan.options[plan.cheapest]
    text = f"The cheapest of these is {cheapest.name} ({_nodes(cheapest)})."
    if not cheapest.meets_confidence:
        text += " It misses the confidence, as rented nodes come late or not at all."
        safe = min(
            (one for one in plan.kinds if one.meets_confidence), key=lambda one: one.usd_per_year.value
        )
        text += f" The cheapest that meets it is {safe.name} ({_nodes(safe)})."
    if BURST in plan.options:
        text += " A burst is on-demand nodes, beyond the pool's size too."
    return text + " Renting helps only if a rented node can join the job's fabric."


def _nodes(option: Option) -> str:
    return " + ".join(f"{count:,}" for count in option.nodes.values() if count) or "0"


def _table(options: Sequence[tuple[str, Option]]) -> Table:
    rows = [
        [name, _nodes(one), one.covered.text, one.covered.interval, one.covered.source]
        for name, one in options
    ]
    return Table(["pool", "nodes", "time covered", "range", "source"], rows)


def _bars(options: Sequence[tuple[str, Option]], cheapest: str) -> Bars:
    costs = {name: one.usd_per_year for name, one in options}
    bars = [
        Bar(name, usd.value, usd.low, usd.high, "cheapest" * (name == cheapest))
        for name, usd in costs.items()
    ]
    return Bars(f"A year of spares and lost work; source: {weakest(costs.values())}", "USD", bars)
