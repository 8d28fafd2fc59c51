"""Compare two incidents side by side. Pure."""

from collections.abc import Iterator
from typing import NamedTuple

from gridctl.history.report.document import Clock
from gridctl.history.report.facts import IncidentReport
from gridctl.model.display import units

UNKNOWN = "unknown"
_UNITS = {"_s": units.duration, "_gpu_h": units.gpu_time, "_usd": units.money}


class ComparisonRow(NamedTuple):
    """One attribute of both incidents. Numbers are seconds, GPU-hours or USD, by name; None is unknown."""

    what: str
    a: str | float | None
    b: str | float | None

    def texts(self) -> list[str]:
        """Return the row as people read it, with the unit that ends its name."""
        show = next((show for end, show in _UNITS.items() if self.what.endswith(end)), str)
        return ["-" if value is None else value if isinstance(value, str) else show(value) for value in self]


def compare(a: IncidentReport, b: IncidentReport) -> list[ComparisonRow]:
    """Compare the attributes, durations, costs and signals of two incidents."""
    clock = Clock(None)
    return [
        ComparisonRow(
            "opened", clock.format(a.incident.opened_unix_s), clock.format(b.incident.opened_unix_s)
        ),
        *(
            ComparisonRow(name, first, other)
            for (name, first), (_, other) in zip(_attributes(a), _attributes(b), strict=True)
        ),
        *(
            ComparisonRow(name, first, other)
            for (name, first), (_, other) in zip(_measurements(a), _measurements(b), strict=True)
        ),
        *_signals(a, b),
    ]


def _attributes(report: IncidentReport) -> Iterator[tuple[str, str]]:
    incident, node = report.incident, report.node
    yield "kind", incident.kind
    yield "state", incident.state
    yield "verdict", incident.verdict.replace("_", " ") or "none yet"
    yield "node", incident.node
    yield "job", incident.job or "none"
    yield "node class", node.node_class or UNKNOWN
    yield "rack", node.rack or UNKNOWN
    yield "driver", node.driver or UNKNOWN
    yield "decided", ", ".join(dict.fromkeys(decision.decision for decision in report.decisions)) or "nothing"
    yield "runs", ", ".join(f"{run.id} {run.state}" for run in report.runs) or "none"


def _measurements(report: IncidentReport) -> Iterator[tuple[str, float | None]]:
    times, cost = report.times, report.cost
    yield "detect_s", times.detect_s
    yield "decide_s", times.decide_s
    yield "act_s", times.act_s
    yield "resolve_s", times.resolve_s
    yield "pause_s", times.pause_s
    yield "stood_s", times.stood_s
    yield "cost_gpu_h", cost.gpu_h if cost else None
    yield "cost_usd", cost.usd if cost else None


def _signals(a: IncidentReport, b: IncidentReport) -> Iterator[ComparisonRow]:
    """Compare signals by kind only; devices and messages are specific to each incident."""
    kinds_a, other = ({found.kind for found in report.evidence} for report in (a, b))
    yield ComparisonRow("signals in common", *[", ".join(sorted(kinds_a & other)) or "none"] * 2)
    yield ComparisonRow(
        "unique signals", ", ".join(sorted(kinds_a - other)), ", ".join(sorted(other - kinds_a))
    )
    suppressing_rules = [", ".join(sorted({found.rule for found in report.suppressed})) for report in (a, b)]
    yield ComparisonRow("suppressed by", suppressing_rules[0] or "nothing", suppressing_rules[1] or "nothing")
