"""Lay out a spare plan."""

from collections.abc import Sequence

from gridctl.finops.figure import FRACTION, MEASURED, PRIOR, Figure, amount, weakest
from gridctl.finops.inputs.spares import CORRELATION
from gridctl.finops.scenario import Scenario, assumptions
from gridctl.finops.spares.plan import (
    BINOMIAL,
    BURST,
    CURRENT,
    LEAST_COST,
    NONE,
    OWN,
    RECOMMENDED,
    SHARES,
    Option,
    Plan,
)
from gridctl.history.report.charts import Bar, Bars, ChartShare, Stack
from gridctl.history.report.document import Section, Table, Text

_TESTED_NODES = 400


def summary(plan: Plan) -> list[str]:
    """Return the recommendation in plain sentences, after the answer to `--least-cost` if that was asked."""
    options, advice = plan.options, plan.recommended
    lines = [f"Hold {_plural(advice.value, 'spare')} for {_plural(plan.nodes, 'node')}, for {advice.basis}."]
    if advice.value != plan.for_confidence.value:
        lines.append(
            f"They replace every failed node {options[RECOMMENDED].covered.text} of the time;"
            f" {amount(plan.confidence, FRACTION, 6)} would take {_count(plan.for_confidence)}."
        )
    elif plan.for_confidence.interval:
        lines.append(
            f"Within the inputs' ranges, {amount(plan.confidence, FRACTION, 6)} cover takes"
            f" {_count(plan.for_confidence)}."
        )
    cheapest = (
        f"Counting only spares and the work lost while waiting for one, {_count(plan.for_least_cost)} would"
        f" cost least: {options[LEAST_COST].usd_per_year} a year. With restarts, the advice is this:"
    )
    return lines if plan.objective == "confidence" else [cheapest, *lines]


def sections(plan: Plan) -> list[Section]:
    """Return the answer, the two comparisons and the inputs."""
    options = plan.options
    notes = [
        f"Independent failures (a binomial) would need {_count(plan.binomial)},"
        f" enough for {options[BINOMIAL].covered.text} of the time."
    ]
    owned, mixed = options[RECOMMENDED].usd_per_year, options[plan.cheapest]
    if plan.cheapest != OWN and mixed.usd_per_year.value < owned.value:
        notes.insert(
            0,
            f"That is for spares that you own: {owned.text} a year with the waiting. If rented nodes can join"
            f" the job, {mixed.name} ({_nodes(mixed)}) costs {mixed.usd_per_year.text}.",
        )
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
    labels = {name: f"{percent} % of the nodes" for name, percent in SHARES.items()}
    hidden = (NONE, BINOMIAL, LEAST_COST if plan.objective == "confidence" else "")
    sizes = [(labels.get(one.name, one.name), one) for one in plan.sizes if one.name not in hidden]
    sizes.append((f"{amount(plan.confidence, FRACTION, 6)} cover", options[OWN]))
    sizes.sort(key=lambda named: named[1].nodes[OWN])
    kinds = [(one.name, one) for one in plan.kinds]
    cheapest = options[plan.cheapest]
    parts = [ChartShare(item, usd.value) for item, usd in cheapest.items.items() if usd.value]
    return [
        Section("Spare pool", [Text(" ".join(summary(plan))), Text(" ".join(notes))]),
        Section("Own spares: how many", [_table(sizes)]),
        Section(
            "Own or rented",
            [
                Text(_verdict(plan)),
                _table(kinds),
                *([_bars(kinds, plan.cheapest)] if len(kinds) > 1 else []),
                *(
                    [Stack(f"A year of the cheapest: {cheapest.name}", "USD", parts)]
                    if len(parts) > 1
                    else []
                ),
            ],
        ),
        assumptions(plan.inputs),
    ]


def _count(figure: Figure) -> str:
    interval = f" ({figure.low:,.0f} to {figure.high:,.0f})" if figure.low < figure.high else ""
    return _plural(figure.value, "spare") + interval


def _plural(count: float, noun: str) -> str:
    return f"{count:,.0f} {noun}{'s' if count != 1 else ''}"


def _verdict(plan: Plan) -> str:
    cheapest = plan.options[plan.cheapest]
    text = (
        f"Of the ways to hold the pool for {amount(plan.confidence, FRACTION, 6)} cover, the cheapest is"
        f" {cheapest.name} ({_nodes(cheapest)})."
    )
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
        Bar(name, usd.value, usd.low, usd.high, "cheapest" if name == cheapest else "")
        for name, usd in costs.items()
    ]
    return Bars(f"A year of spares and waiting only; source: {weakest(costs.values())}", "USD", bars)
