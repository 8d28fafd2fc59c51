"""Lay out the fleet scorecard. Pure."""

from gridctl.assess.rates import HOURS_PER_YEAR
from gridctl.finops.figure import amount
from gridctl.finops.inputs import common
from gridctl.finops.scenario import Scenario, assumptions
from gridctl.finops.scorecard.fleet import UNKNOWN, FleetScores, Rated
from gridctl.history.report.document import Items, Section, Table, Text


def _rating(one: Rated) -> str:
    return one.rating if one.worst == one.best else f"{one.rating} ({one.worst} to {one.best})"


def summary(result: FleetScores) -> list[str]:
    """Return the result in plain sentences."""
    rated = [f"{_rating(one)} in {one.title}" for one in result.metrics.values() if one.rating != UNKNOWN]
    if not rated:
        return ["Too little is known of this fleet to rate its resilience."]
    unknown = len(result.metrics) - len(rated)
    rest = f" {unknown} of the {len(result.metrics)} metrics cannot be rated yet." if unknown else ""
    return [f"Resilience is {'; '.join(rated)}.{rest}"]


def sections(result: FleetScores) -> list[Section]:
    """Return the card and its inputs."""
    rows = [
        [
            one.title,
            str(one.figure or "-"),
            one.figure.source if one.figure else "",
            " / ".join(amount(column, one.unit) for column in one.columns.values()),
            _rating(one),
        ]
        for one in result.metrics.values()
    ]
    notes = [
        f"{one.title}: " + "; ".join(filter(None, (one.figure.basis if one.figure else "", one.why_unknown)))
        for one in result.metrics.values()
    ]
    published = (
        Scenario().value(common.FAULT_RATE) * HOURS_PER_YEAR / 24 / Scenario().value(common.GPUS_PER_NODE)
    )
    notes.append(
        f"The columns are gridctl's defaults. Published fleets have about {amount(published, digits=2)}"
        " failures per 1,000 GPU-years, far more than Low allows."
    )
    table = Table(["metric", "value (range)", "source", "Low / Standard / High", "rating"], rows)
    return [
        Section("Fleet scorecard", [Text(" ".join(summary(result))), table, Items([(n, "") for n in notes])]),
        assumptions(result.inputs),
    ]
