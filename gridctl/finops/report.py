"""All studies in one report, which opens with the answers for a reader who runs no cluster."""

import datetime
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridctl.finops import studies
from gridctl.finops.figure import CONFIGURED, MEASURED, PRIOR, Figure, amount
from gridctl.finops.goodput import Goodput
from gridctl.finops.goodput import sections as goodput_sections
from gridctl.finops.inputs import catalogue
from gridctl.finops.inputs.common import NODES, SPARES
from gridctl.finops.scenario import assumptions
from gridctl.finops.scorecard import fleet_sections, node_sections
from gridctl.finops.scorecard.fleet import UNKNOWN, FleetScores
from gridctl.finops.scorecard.nodes import NodeScores
from gridctl.finops.spares.plan import Plan
from gridctl.finops.spend import forecast, forecast_sections, restart_sections
from gridctl.finops.spend.forecast import Forecast
from gridctl.finops.spend.pool import recommended
from gridctl.finops.spend.restart import Comparison
from gridctl.finops.studies import Question, Study
from gridctl.history.report.document import Block, Clock, Items, Section, Table, Text

#: By field of `CostReport`, in the order of reading.
_PARTS = {
    "forecast": studies.FORECAST,
    "spares": studies.SPARES,
    "restart": studies.RESTART,
    "goodput": studies.GOODPUT,
    "fleet": studies.FLEET,
    "nodes": studies.NODES,
}
_DOUBTS_MAX = 3
_TERMS = (
    ("prior", "An assumption: a published figure or a judgement. A result that uses one is marked prior."),
    ("node, spare", "A server with several GPUs; one that waits to replace a failed node."),
    ("GPU-h", "One GPU for one hour. A lost one is capacity that was paid for, not an additional invoice."),
    ("checkpoint", "A saved copy of a training job. A restart repeats all work since the last one."),
    ("hot-swap", "Moving a failing node's work to a spare without restarting the job."),
    ("goodput", "The share of the GPU-hours of jobs and spares that advances training."),
    ("range", "The forecast's ranges hold in eight simulated cases of ten, the others in nine."),
)


class CostReport(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `finops report`. Its parts are those of the commands, for the recommended pool."""

    from_unix_s: float | None  #: of the fleet's record; None without one
    until_unix_s: float | None
    forecast: Forecast
    spares: Plan
    restart: Comparison
    goodput: Goodput
    fleet: FleetScores
    nodes: NodeScores

    @property
    def parts(self) -> dict[str, Study]:
        """The studies that have something to show."""
        return {name: study for name, study in _PARTS.items() if name != "nodes" or self.nodes.cards}

    @property
    def inputs(self) -> dict[str, Figure]:
        """Each input once, and again for a study that used another value."""
        # The fleet's own.
        found = {name: one for name, one in self.spares.inputs.items() if name == SPARES.name}
        for part in self.parts:
            for name, figure in getattr(self, part).inputs.items():
                first = found.setdefault(name, figure)
                if (str(first), first.source) != (str(figure), figure.source):
                    found[f"{name} ({part})"] = figure
        return dict(sorted(found.items()))


def compute(asked: Question) -> CostReport:
    """Run every study. Raises their errors: a report is whole or not at all."""

    def progress(share: float) -> None:
        asked.progress((len(results) + share) / len(_PARTS))

    asked.scenario.count(NODES)  # refuse its absence here, not in the words of one study
    advised = asked.scenario.overridden({SPARES.name: recommended(asked.scenario, asked.record)})
    results: dict[str, Any] = {}
    for name, study in reversed(_PARTS.items()):  # a bad file is refused before the simulations
        progress(0.0)
        own = asked._replace(progress=progress, scenario=advised if name == "goodput" else asked.scenario)
        results[name] = (
            forecast.compute(asked.scenario, asked.record, progress, advised=True)
            if name == "forecast"
            else study.compute(own)
        )
    record = asked.record
    period = (record.from_unix_s, record.until_unix_s) if record.nodes else (None, None)
    return CostReport(from_unix_s=period[0], until_unix_s=period[1], **results)


def sections(report: CostReport) -> list[Section]:
    """Return the answer, what explains it, the record, the scorecards, and one list of all inputs.

    What lies ahead comes from the forecast's model alone. The other studies' pools and totals stay out.
    """
    found = [
        Section("Summary", [*forecast_sections.lead(report.forecast), Text(_scope(report))]),
        Section("How far to trust it", [*_trust(report)]),
        *forecast_sections.details(report.forecast),
        restart_sections.verdict(report.restart),
    ]
    if report.goodput.recorded:
        first, *rest, _, _ = goodput_sections(report.goodput)
        found += [Section("What the record shows so far", first.blocks), *rest]
    if any(one.rating != UNKNOWN for one in report.fleet.metrics.values()):
        found.append(fleet_sections.sections(report.fleet)[0])
    if report.nodes.cards:
        found += node_sections.sections(report.nodes)
    return [*found, Section("Terms", [Table([], _TERMS)]), assumptions(report.inputs)]


def _scope(report: CostReport) -> str:
    basis = "No fleet's record was used"
    if report.from_unix_s and report.until_unix_s:
        when = Clock(datetime.UTC).utc_and_local
        first, last = (when(t_unix_s)[0][:16] for t_unix_s in (report.from_unix_s, report.until_unix_s))
        basis = f"The fleet's record runs from {first} to {last} UTC"
    return (
        f"For {plural(report.spares.nodes, 'working node')}, in US dollars. {basis}."
        ' "prior" marks a result that rests on an assumption.'
        " The command gridctl finops spares compares own spares with rented ones."
    )


def _trust(report: CostReport) -> Iterator[Block]:
    inputs, known = report.forecast.inputs, catalogue()
    count = Counter(figure.source for name, figure in inputs.items() if not known[name].choice)
    doubts = []
    for swing in report.forecast.sensitivity[:_DOUBTS_MAX]:
        usd = amount(abs(swing.at_high_usd - swing.at_low_usd), "USD", 2)
        figure, meaning = inputs[swing.input], known[swing.input].help.partition(". ")[0].rstrip(".")
        doubts.append(
            (
                f"{meaning}: {figure}, {figure.source}. That range moves the cost by {usd}."
                f" Set it with {known[swing.input].flag}.",
                "",
            )
        )
    yield Text(
        f"The forecast has {count.total()} inputs: {count[MEASURED]} measured, {count[CONFIGURED]} configured"
        f" and {count[PRIOR]} assumed." + (" Settle these before you commit money:" if doubts else "")
    )
    if doubts:
        yield Items(doubts)


REPORT = Study(
    "finops report",
    "What GPU failures cost, and what to buy",
    list({one.name: one for study in _PARTS.values() for one in study.inputs}.values()),
    compute,
    sections,
    studies.PERIOD | studies.NODE_FILES,
)
