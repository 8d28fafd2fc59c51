"""Reduce any chart to labelled rows on one scale, so that all formats show the same numbers. Pure."""

import math
from collections.abc import Iterator, Sequence

import msgspec

from gridctl.history.report.charts import Band, Bars, Chart, Stack, Tornado
from gridctl.model.display import units


class Span(msgspec.Struct, frozen=True):
    """A stretch of the scale. `kind` is solid, light, whisker, or the point dot or level."""

    kind: str
    start: float
    end: float


class Row(msgspec.Struct, frozen=True):
    """Spans, of which later ones cover earlier ones, and their numbers as text."""

    label: str
    spans: Sequence[Span]
    value: str
    note: str = ""
    marked: bool = False


def amount(value: float | None) -> str:
    """Format a value with three significant digits, and a count below 10,000 in full."""
    if value is None or not math.isfinite(value):
        return "unknown"
    return units.amount(round(value, 6) + 0.0, 4 if abs(value) < 10_000 and value == int(value) else 3)


def caption(chart: Chart) -> str:
    """Return the title with the unit."""
    return f"{chart.title} ({chart.unit})" if chart.unit else chart.title


def key(chart: Chart) -> list[tuple[str, str]]:
    """Return each kind of span that needs explaining, with its meaning."""
    match chart:
        case Band():
            level = [] if chart.limit is None else [("level", f"{chart.limit_label}: {amount(chart.limit)}")]
            return [("dot", "median (P50)"), ("light", "P10 to P90"), *level]
        case Tornado():
            return [("light", "input low"), ("solid", "input high"), ("level", f"base: {amount(chart.base)}")]
        case Bars() if any(bar.low != bar.high for bar in chart.bars):
            return [("whisker", "interval")]
    return []


def rows(chart: Chart) -> list[Row]:
    """Return the rows, with spans that run upwards within 0 to 1. What is not finite is not drawn."""
    made = [(row, [s for s in row.spans if math.isfinite(s.start + s.end)]) for row in _rows(chart)]
    ends = [end for _, spans in made for span in spans for end in (span.start, span.end)]
    if not (isinstance(chart, Tornado) and ends):
        ends.append(0.0)
    low, size = min(ends), max(ends) - min(ends) or 1.0
    return [
        msgspec.structs.replace(
            row, spans=[Span(s.kind, *sorted(((s.start - low) / size, (s.end - low) / size))) for s in spans]
        )
        for row, spans in made
    ]


def _rows(chart: Chart) -> Iterator[Row]:
    match chart:
        case Stack():
            yield from _stack(chart)
        case Bars():
            yield from _bars(chart)
        case Band():
            level = [] if chart.limit is None else [Span("level", chart.limit, chart.limit)]
            for point in chart.points:
                spans = [
                    Span("light", point.low, point.high),
                    *level,
                    Span("dot", point.middle, point.middle),
                ]
                yield Row(point.label, spans, amount(point.middle), _between(point.low, point.high))
        case Tornado(base=base):
            for swing in chart.ranked:
                spans = [Span("light", base, swing.at_low), Span("solid", base, swing.at_high)]
                spans.sort(key=lambda span: -abs(span.end - base))  # both may lie on one side
                spans.append(Span("level", base, base))
                yield Row(swing.label, spans, _between(swing.at_low, swing.at_high))


def _stack(chart: Stack) -> Iterator[Row]:
    whole, start = sum(part.value for part in chart.parts), 0.0
    for part in chart.parts:
        share = units.share(part.value / whole) if 0 < whole < math.inf else ""
        yield Row(part.label, [Span("solid", start, start + part.value)], amount(part.value), share)
        start += part.value


def _bars(chart: Bars) -> Iterator[Row]:
    for bar in chart.bars:
        spans = [] if bar.value is None else [Span("solid", 0.0, bar.value)]
        notes = [bar.mark] if bar.mark else []
        if bar.low is not None and bar.high is not None and bar.low != bar.high:
            spans.append(Span("whisker", bar.low, bar.high))
            notes.insert(0, _between(bar.low, bar.high))
        yield Row(bar.label, spans, amount(bar.value), ", ".join(notes), marked=bool(bar.mark))


def _between(low: float, high: float) -> str:
    return f"{amount(low)} to {amount(high)}"
