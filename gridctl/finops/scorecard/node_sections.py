"""Lay out the node scorecard. Pure."""

import datetime
from collections.abc import Iterator

from gridagent.common.plural import plural
from gridctl.finops.figure import (
    CONFIGURED,
    EVENTS_MIN,
    FRACTION,
    KNOWN_SHARE_MIN,
    NODE_DAYS_MIN,
    Figure,
    amount,
    too_little,
)
from gridctl.finops.inputs.scorecard import BOOLEAN, METRICS, Metric
from gridctl.finops.scorecard.evidence import Evidence
from gridctl.finops.scorecard.nodes import Card, Line, NodeScores
from gridctl.history.report.charts import Bar, Bars
from gridctl.history.report.document import Block, Clock, Items, Section, Table, Text

_FAULTS_MAX = 10


def summary(result: NodeScores) -> list[str]:
    """Return the result in plain sentences."""
    if not result.cards:
        return ["No node class is on record. To score nodes on offer, give --candidates FILE."]
    best, *others = result.cards
    unknown = best.score.high - best.score.value
    if all(1 - (card.score.high - card.score.value) < KNOWN_SHARE_MIN for card in result.cards):
        known = f"{amount(1 - unknown, FRACTION)} of the targets of {best.name} can be judged"
        return [f"No score yet: {too_little(known, amount(KNOWN_SHARE_MIN, FRACTION))}."]
    rest = f"; {amount(unknown, FRACTION)} is unknown" if unknown else ""
    declared = ", counting what its vendor declares" if best.score.source == CONFIGURED else ""
    lines = [f"{best.name} meets {best.score.text} of the weighted hot-swap targets{declared}{rest}."]
    if others:
        rivals = sum(card.score.high >= best.score.value for card in others)
        lines.append(f"Of {plural(len(others), 'other')}, {rivals or 'none'} could score as much.")
    return lines


def sections(result: NodeScores) -> list[Section]:
    """Return the ranking, a section for each card, and the rules."""
    bars = [Bar(c.name, 100 * c.score.value, 100 * c.score.low, 100 * c.score.high) for c in result.cards]
    ranking = (
        [Bars("Score, and how far unknowns could raise it", "%", bars)]
        if len({bar.value for bar in bars}) > 1
        else []
    )
    return [
        Section("Node scorecard", [Text(" ".join(summary(result))), *ranking]),
        *(Section(card.name, [*_card(card)]) for card in result.cards),
        Section("How nodes are scored", [Items([(note, "") for note in result.notes])]),
    ]


def _card(card: Card) -> Iterator[Block]:
    lines = [(metric, card.metrics[metric.name]) for metric in METRICS]
    yield Table(["metric", "value", "source", "target", "weight", "result"], [_row(*one) for one in lines])
    facts = [("process checkpointing", card.process_checkpointing)]
    for metric, line in lines:
        if line.figure and line.figure != line.declared:
            declared = f"; declared: {_value(line.declared)}" if line.declared else ""
            facts.append((metric.title, line.figure.basis + declared))
    if card.evidence:
        facts += [(m.title, why) for m in METRICS if (why := card.evidence.too_little.get(m.name))]
    yield Table([], [*facts, *(_reliability(card, card.evidence) if card.evidence else ())])
    if faults := card.evidence.faults if card.evidence else []:
        when = Clock(datetime.UTC).utc_and_local
        rows = [
            [when(f.t_unix_s)[0][:16], f.node, f.serial, f.kind, f.incident] for f in faults[-_FAULTS_MAX:]
        ]
        yield Table(["fault (UTC)", "node", "serial", "kind", "incident"], rows)
        if len(faults) > len(rows):
            yield Text(f"These are the newest of {len(faults):,} faults; JSON and CSV have all.")


def _row(metric: Metric, line: Line) -> list[str]:
    source = "" if not line.figure else "declared" if line.figure == line.declared else line.figure.source
    target = (
        f"{'>=' if metric.at_least else '<='} {amount(line.target, metric.unit, 6)}"
        if metric.target
        else "yes"
    )
    return [metric.title, _value(line.figure), source, target, amount(line.weight, FRACTION, 4), line.verdict]


def _value(figure: Figure | None) -> str:
    if figure and figure.unit == BOOLEAN:
        return "yes" if figure.value else "no"
    return str(figure or "-")


def _reliability(card: Card, evidence: Evidence) -> Iterator[tuple[str, str]]:
    swaps = evidence.swaps
    yield "record", f"{plural(evidence.nodes, 'node')}, {amount(evidence.node_h, 'node-hours')}"
    faults, node_days = len(evidence.faults), evidence.node_h / 24
    enough = faults >= EVENTS_MIN and node_days >= NODE_DAYS_MIN
    few = too_little(
        f"{plural(faults, 'fault')} in {amount(node_days, 'node-days')}",
        f"{EVENTS_MIN} in {NODE_DAYS_MIN} or more",
    )
    bound = f"; above {amount(evidence.mtbf_least_h, 'h')} (95 %)" if node_days >= NODE_DAYS_MIN else ""
    for title, figure, otherwise in (
        ("MTBF of a node", evidence.mtbf_h if enough else None, few + bound),
        ("MTTR", evidence.mttr_h if enough else None, "unknown: no repair has ended" if enough else few),
        ("training loss change", card.training_loss_change, "unknown: none stored" if swaps else "no swaps"),
        (
            "validation loss change",
            card.validation_loss_change,
            "unknown: needs --validation FILE with a loss on both sides of a swap" if swaps else "no swaps",
        ),
    ):
        yield title, f"{figure}, {figure.source}: {figure.basis}" if figure else otherwise
    if diverged := [swap.run for swap in swaps if swap.diverged]:
        yield "validation loss not finite", f"after {', '.join(diverged)}"
