"""Score node classes and candidates on five metrics of hot-swap. Pure."""

import math
import re
from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from gridctl.errors import UsageError
from gridctl.finops.figure import CONFIGURED, FRACTION, MEASURED, PRIOR, Figure, derived
from gridctl.finops.inputs.scorecard import INPUTS, METRICS, POWER, Metric
from gridctl.finops.scenario import Scenario
from gridctl.finops.scorecard.candidates import Candidate
from gridctl.finops.scorecard.evidence import Evidence

#: partly: some swaps or checkpoints met the target, but not 95 % of them.
Verdict = Literal["met", "partly", "missed", "unknown"]
#: The first NVIDIA driver that cuda-checkpoint supports.
_CHECKPOINTING_DRIVER = 550
_NOTES = (
    "Every weight and numeric target is a default that a flag changes. Weights are scaled to 100 % in all.",
    "Only a target that is met earns its weight; an unknown earns nothing. Declared figures are not checked.",
    "Software cannot save and restore firmware state, so that figure is the vendor's. Process checkpointing"
    f" is inferred from the driver's version (NVIDIA {_CHECKPOINTING_DRIVER} or later) and earns nothing.",
)


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """One metric of one class or candidate."""

    figure: Figure | None  #: what was judged
    declared: Figure | None
    target: float
    weight: float  #: normalised
    verdict: Verdict


class Card(msgspec.Struct, frozen=True, kw_only=True):
    """A class's or candidate's score. Its upper end is reached if every unknown is met."""

    name: str
    score: Figure
    metrics: dict[str, Line]
    process_checkpointing: str
    evidence: Evidence | None  #: None for a candidate
    training_loss_change: Figure | None
    validation_loss_change: Figure | None


class NodeScores(msgspec.Struct, frozen=True, kw_only=True):
    """The cards, best first."""

    cards: list[Card]
    notes: list[str]
    inputs: dict[str, Figure]


def compute(
    scenario: Scenario, classes: Sequence[Evidence], candidates: Sequence[Candidate] = ()
) -> NodeScores:
    """Score them. A candidate with a class's name fills that class's unknowns. Raises `UsageError`."""
    if not any(scenario.value(metric.weight) for metric in METRICS):
        raise UsageError("all weights are 0: give at least one metric a weight")
    declared = {one.name.casefold(): one for one in candidates}
    cards = [
        _card(scenario, one, declared.pop(one.name.casefold(), Candidate(name=one.name))) for one in classes
    ]
    cards += [_card(scenario, None, one) for one in declared.values()]
    ignored = ", ".join(dict.fromkeys(repr(head) for one in candidates for head in one.ignored))
    return NodeScores(
        cards=sorted(cards, key=lambda card: (-card.score.value, -card.score.high, card.name)),
        notes=[*([f"Columns that were not read: {ignored}."] if ignored else []), *_NOTES],
        inputs=scenario.used(INPUTS),
    )


def _card(scenario: Scenario, evidence: Evidence | None, candidate: Candidate) -> Card:
    seen = evidence or Evidence(name=candidate.name)
    lines = {
        metric.name: _line(scenario, metric, seen, candidate.figures.get(metric.name)) for metric in METRICS
    }
    met, possible = (
        round(math.fsum(line.weight for line in lines.values() if line.verdict in verdicts), 12)
        for verdicts in (("met",), ("met", "unknown"))
    )
    sources = {line.figure.source for line in lines.values() if line.figure}
    return Card(
        name=seen.name,
        score=Figure(
            value=met,
            low=met,
            high=possible,
            unit=FRACTION,
            source=CONFIGURED if CONFIGURED in sources else MEASURED if sources else PRIOR,
            basis="the upper end counts the unknowns",
        ),
        metrics=lines,
        process_checkpointing=process_checkpointing(
            seen.drivers if any(seen.drivers) else [candidate.driver]
        ),
        evidence=evidence,
        training_loss_change=_change((s.training_loss_before, s.training_loss_after) for s in seen.swaps),
        validation_loss_change=_change(
            (s.validation_loss_before, s.validation_loss_after) for s in seen.swaps
        ),
    )


def _line(scenario: Scenario, metric: Metric, seen: Evidence, declared: Figure | None) -> Line:
    target = scenario.value(metric.target) if metric.target else 1
    figure = seen.figures.get(metric.name)
    verdict = _verdict(metric, figure, target)
    if metric is POWER and figure:
        if seen.power_limit_w and seen.power_limit_w < target:
            verdict = "missed"
        elif verdict != "met":  # perhaps no job has asked for more
            verdict = "unknown"
    if verdict == "unknown" and declared:
        figure, verdict = declared, _verdict(metric, declared, target)
    weight = scenario.value(metric.weight) / sum(scenario.value(one.weight) for one in METRICS)
    return Line(figure=figure, declared=declared, target=target, weight=weight, verdict=verdict)


def _verdict(metric: Metric, figure: Figure | None, target: float) -> Verdict:
    if figure is None:
        return "unknown"
    ends = [end >= target if metric.at_least else end <= target for end in (figure.low, figure.high)]
    return "met" if all(ends) else "partly" if any(ends) else "missed"


def process_checkpointing(drivers: Sequence[str]) -> str:
    """Say whether these drivers offer it. Only NVIDIA's versions begin with three digits."""
    versions = [re.fullmatch(r"(?i:nvidia )?[Rr]?([0-9]{3})([.,][0-9]+)*", driver) for driver in drivers]
    offers = {int(found[1]) >= _CHECKPOINTING_DRIVER if found else None for found in versions}
    if True in offers:
        return "offered" if len(offers) == 1 else "on some nodes"
    return "not offered" if offers == {False} else "unknown"


def _change(pairs: Iterable[tuple[float | None, float | None]]) -> Figure | None:
    changes = [after - before for before, after in pairs if before is not None and after is not None]
    if not changes:
        return None
    basis = f"mean, least and most; swaps with a loss on both sides: {len(changes)}"
    return derived(sum(changes) / len(changes), min(changes), max(changes), "", (), basis)
