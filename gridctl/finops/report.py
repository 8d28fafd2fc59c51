"""All studies in one report, which opens with the answers for a reader who runs no cluster."""

import datetime
from collections import Counter
from collections.abc import Iterator
from typing import Any

import msgspec

from gridagent.plural import plural
from gridctl.finops import studies
from gridctl.finops.figure import CONFIGURED, FRACTION, MEASURED, PRIOR, Figure, amount
from gridctl.finops.goodput import Goodput
from gridctl.finops.goodput import summary as goodput_summary
from gridctl.finops.inputs import catalogue
from gridctl.finops.inputs.common import NODES
from gridctl.finops.scenario import assumptions, figure_table
from gridctl.finops.scorecard import fleet_sections, node_sections
from gridctl.finops.scorecard.fleet import FleetScores
from gridctl.finops.scorecard.nodes import NodeScores
from gridctl.finops.spares.plan import Plan
from gridctl.finops.spares.sections import summary as spares_summary
from gridctl.finops.spend import forecast_sections, restart_sections
from gridctl.finops.spend.forecast import Forecast
from gridctl.finops.spend.restart import Comparison
from gridctl.finops.studies import Question, Study
from gridctl.history.report.document import Block, Clock, Items, Section, Table, Text

#: By field of `Report`, in the order of reading.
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
    ("P10, P50, P90", "The values that 10, 50 and 90 of 100 simulated cases stay below."),
)


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `finops report`. Each part is the result of its own command."""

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
        found: dict[str, Figure] = {}
        for part in self.parts:
            for name, figure in getattr(self, part).inputs.items():
                first = found.setdefault(name, figure)
                if (str(first), first.source) != (str(figure), figure.source):
                    found[f"{name} ({part})"] = figure
        return dict(sorted(found.items()))


def compute(asked: Question) -> Report:
    """Run every study. Raises their errors: a report is whole or not at all."""

    def progress(share: float) -> None:
        asked.progress((len(results) + share) / len(_PARTS))

    asked.scenario.count(NODES)  # refuse its absence here, not in the words of one study
    results: dict[str, Any] = {}
    for name, study in reversed(_PARTS.items()):  # a bad file is refused before the simulations
        progress(0.0)
        results[name] = study.compute(asked._replace(progress=progress))
    record = asked.record
    period = (record.from_unix_s, record.until_unix_s) if record.nodes else (None, None)
    return Report(from_unix_s=period[0], until_unix_s=period[1], **results)


def sections(report: Report) -> list[Section]:
    """Return the summary, the studies, and one list of all their inputs."""
    inputs = assumptions(report.inputs)
    details = []
    for name, study in report.parts.items():
        result = getattr(report, name)
        details += [one for one in study.sections(result) if one != assumptions(result.inputs)]
    return [
        Section("Summary", [Text(_scope(report)), _key_figures(report), Table([], [*_answers(report)])]),
        Section("How far to trust it", [*_trust(report)]),
        Section("Terms", [Table([], _TERMS)]),
        *details,
        inputs,
    ]


def _scope(report: Report) -> str:
    basis = "No fleet's record was used"
    if report.from_unix_s and report.until_unix_s:
        when = Clock(datetime.UTC).utc_and_local
        first, last = (when(t_unix_s)[0][:16] for t_unix_s in (report.from_unix_s, report.until_unix_s))
        basis = f"The fleet's record runs from {first} to {last} UTC"
    return (
        f"For {plural(report.spares.nodes, 'node')}, in US dollars. {basis}. Ranges are in brackets,"
        " P10 to P90 for the forecast and otherwise 90 % unless noted;"
        ' "prior" marks a result that rests on an assumption. The answers overlap, so do not add them up.'
    )


def _key_figures(report: Report) -> Table:
    usd, pool = report.forecast.total.usd, report.spares
    cost = Figure(value=usd.p50, low=usd.p10, high=usd.p90, unit=usd.unit, source=usd.source)
    return figure_table(
        {
            f"cost in {plural(len(report.forecast.months), 'month')}": cost,
            f"spares for {amount(pool.confidence, FRACTION, 6)} cover": msgspec.structs.replace(
                pool.for_confidence, unit=""
            ),
            "spares for least cost": msgspec.structs.replace(pool.for_least_cost, unit=""),
            "hot-swap's saving per job": report.restart.net_saving_usd,
        },
        "at a glance",
    )


def _answers(report: Report) -> Iterator[tuple[str, str]]:
    goodput = report.goodput
    lines = {
        "forecast": forecast_sections.summary(report.forecast),
        "spares": spares_summary(report.spares),
        "restart": restart_sections.summary(report.restart),
        # Its saving leaves out what hot-swap costs, and would contradict the answer above.
        "goodput": [
            goodput_summary(goodput)[0],
            f"The share is {goodput.goodput.source}; the worth is {goodput.total.usd.source}."
            if goodput.recorded
            else "This is a best case, not a record.",
        ],
        "fleet": fleet_sections.summary(report.fleet),
        "nodes": node_sections.summary(report.nodes),
    }
    return ((study.title, " ".join(lines[name])) for name, study in report.parts.items())


def _trust(report: Report) -> Iterator[Block]:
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
        f" and {count[PRIOR]} assumed." + " Settle these before you commit money:" * bool(doubts)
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
