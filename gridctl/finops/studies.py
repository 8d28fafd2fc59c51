"""The models and scorecards behind one interface, for the report and the console."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from gridctl.errors import UsageError
from gridctl.finops import goodput
from gridctl.finops.inputs import Input, scorecard, spares, spend
from gridctl.finops.ledger import Ledger
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.scorecard import fleet, fleet_sections, node_sections, nodes
from gridctl.finops.scorecard.candidates import read_candidates
from gridctl.finops.scorecard.validation import with_validation
from gridctl.finops.spares import plan
from gridctl.finops.spares import sections as spares_sections
from gridctl.finops.spend import forecast, forecast_sections, restart, restart_sections
from gridctl.history.report.document import Document, Section

PERIOD = {
    "since": "Start goodput at this time: 7d, 12h, or a date (default UTC).",
    "until": "End goodput at this time: 7d, 12h, or a date (default UTC).",
}
NODE_FILES = {
    "candidates": "A file of nodes on offer.",
    "validation": "A file of validation losses.",
}


class Question(NamedTuple):
    """All that a study is computed from."""

    scenario: Scenario
    record: Record
    typed: Mapping[str, str]  #: the inputs and options that were given as flags or in the console
    call: Callable[..., Any] | None = None  #: calls a hosted function by name; None: ignore the fleet
    progress: Callable[[float], None] = lambda _: None


@dataclass(frozen=True)
class Study:
    """What a command computes and shows. Its result has the figures that it used as `inputs`."""

    command: str
    title: str
    inputs: Sequence[Input]
    compute: Callable[[Question], Any]
    sections: Callable[[Any], list[Section]]
    options: Mapping[str, str] = field(default_factory=dict)  #: those that are not numbers, with their help

    def document(self, result: object) -> Document:
        """Return a result as a document."""
        return Document(self.title, self.sections(result))


def _goodput(asked: Question) -> goodput.Goodput:
    selection = {name: asked.typed.get(name, "") for name in ("job", *PERIOD)}
    what_if = [one.flag for one in goodput.MODEL_INPUTS if one.name in asked.typed]
    if asked.call and not what_if:
        return goodput.compute(asked.scenario, asked.call("goodput.ledger", **selection), asked.record)
    if any(selection.values()):
        raise UsageError(
            f"a job or a period selects from the record: leave out {[*what_if, '--no-fleet'][0]}"
        )
    return goodput.compute(asked.scenario, Ledger(), asked.record)


def _fleet(asked: Question) -> fleet.FleetScores:
    return fleet.compute(asked.scenario, asked.record)


def _nodes(asked: Question) -> nodes.NodeScores:
    classes = asked.call("scorecard.classes") if asked.call and asked.record.nodes else []
    if losses := asked.typed.get("validation"):
        classes = with_validation(classes, Path(losses))
    offers = asked.typed.get("candidates")
    return nodes.compute(asked.scenario, classes, read_candidates(Path(offers)) if offers else [])


GOODPUT = Study(
    "finops goodput",
    "Where the GPU-hours go",
    goodput.INPUTS,
    _goodput,
    goodput.sections,
    {"job": "Account for this job only.", **PERIOD},
)
SPARES = Study(
    "finops spares",
    "How many spares to hold",
    spares.INPUTS,
    lambda asked: plan.compute(asked.scenario, asked.record, asked.progress),
    spares_sections.sections,
)
FORECAST = Study(
    "finops forecast",
    "What failures will cost",
    spend.FORECAST_INPUTS,
    lambda asked: forecast.compute(asked.scenario, asked.record, asked.progress),
    forecast_sections.sections,
)
RESTART = Study(
    "finops restart",
    "Whether hot-swap pays",
    spend.RESTART_INPUTS,
    lambda asked: restart.compute(asked.scenario, asked.record, asked.progress),
    restart_sections.sections,
)
FLEET = Study("scorecard fleet", "How the fleet compares", fleet.INPUTS, _fleet, fleet_sections.sections)
NODES = Study(
    "scorecard nodes", "How the nodes score", scorecard.INPUTS, _nodes, node_sections.sections, NODE_FILES
)
