"""Draw a chart as HTML. Shapes are SVG, which prints where backgrounds do not; labels wrap as text. Pure."""

import math
from collections.abc import Iterable, Iterator

from gridctl.history.report.chart_rows import Row, Span, amount, caption, key, rows
from gridctl.history.report.charts import Band, Chart, Stack
from gridctl.history.report.escape import markup
from gridctl.history.report.svg import BOTTOM, HEIGHT, RIGHT, TOP, WIDTH, round_values

_COLOURS = 9  #: the classes c0, c1, ... of page.css
_X_LABELS_MAX = 8
_LEFT = 92  #: room for billions


def figure(chart: Chart) -> str:
    """Return the chart as a figure."""
    found = rows(chart)
    if not found:
        body = "<p>no data</p>"
    elif isinstance(chart, Stack):
        colours = [f"c{place % _COLOURS}" for place in range(len(found))]
        whole = "".join(_group(row.spans, colour) for row, colour in zip(found, colours, strict=True))
        body = f'<svg class="whole" aria-hidden="true">{whole}</svg>' + _table(map(_row, found, colours))
    else:
        body = _table(_row(row, "c2" if row.marked else "c0") for row in found)
    if isinstance(chart, Band):
        body = "\n".join([*_band(chart), body])
    legend = "".join(f"<li>{_sample(kind)} {markup(text)}</li>" for kind, text in key(chart))
    legend = legend and f'<ul class="legend">{legend}</ul>'
    return f'<figure class="chart"><figcaption>{markup(caption(chart))}</figcaption>\n{body}{legend}</figure>'


def _table(made: Iterable[str]) -> str:
    return "\n".join(["<table>", *made, "</table>"])


def _row(row: Row, colour: str) -> str:
    note = f"<strong>{markup(row.note)}</strong>" if row.marked else markup(row.note)
    return (
        f'<tr><th scope="row">{markup(row.label)}</th>'
        f'<td class="bar"><svg aria-hidden="true">{_group(row.spans, colour)}</svg></td>'
        f'<td class="value">{markup(row.value)}</td><td class="note">{note}</td></tr>'
    )


def _sample(kind: str) -> str:
    span = Span(kind, 0.5, 0.5) if kind in ("dot", "level") else Span(kind, 0, 1)
    return f'<svg class="key" aria-hidden="true">{_group([span], "c0")}</svg>'


def _group(spans: Iterable[Span], colour: str) -> str:
    return f'<g class="{colour}">{"".join(map(_shape, spans))}</g>'


def _shape(span: Span) -> str:
    start, end = f"{span.start:.2%}", f"{span.end:.2%}"
    match span.kind:
        case "dot":
            return f'<circle class="dot" cx="{start}" cy="50%" r="4"/>'
        case "level":
            return f'<line class="level" x1="{start}" x2="{start}" y1="-20%" y2="120%"/>'
        case "whisker":
            caps = "".join(f'<line x1="{x}" x2="{x}" y1="20%" y2="80%"/>' for x in (start, end))
            return f'<line x1="{start}" x2="{end}" y1="50%" y2="50%"/>{caps}'
    size = max(span.end - span.start, 0.002) if span.end > span.start else 0  # little is not nothing
    return f'<rect class="{span.kind}" x="{start}" width="{size:.2%}" height="100%"/>'


def _band(chart: Band) -> Iterator[str]:
    points = chart.points
    values = [0.0, chart.limit or 0.0, *(value for p in points for value in (p.low, p.middle, p.high))]
    if len(points) < 2 or not math.isfinite(sum(values)):
        return
    low, high = min(values), max(values) * 1.05 or 1.0
    xs = [_LEFT + (at + 0.5) / len(points) * (WIDTH - _LEFT - RIGHT) for at in range(len(points))]

    def y(value: float) -> float:
        return TOP + (high - value) / (high - low) * (HEIGHT - TOP - BOTTOM)

    def along(name: str) -> list[str]:
        return [f"{x:.1f},{y(getattr(point, name)):.1f}" for x, point in zip(xs, points, strict=True)]

    yield f'<svg class="c0" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{markup(caption(chart))}">'
    yield f'<polygon class="light" points="{" ".join(along("high") + along("low")[::-1])}"/>'
    for value in round_values(low, high):
        yield f'<path class="grid" d="M{_LEFT} {y(value):.1f}H{WIDTH - RIGHT}"/>'
        yield f'<text class="y" x="{_LEFT - 6}" y="{y(value) + 4:.1f}">{amount(value)}</text>'
    yield f'<path class="s0" d="M{"L".join(along("middle"))}"/>'
    for x, point in list(zip(xs, points, strict=True))[:: math.ceil(len(points) / _X_LABELS_MAX)]:
        yield f'<circle class="dot" cx="{x:.1f}" cy="{y(point.middle):.1f}" r="3"/>'
        yield f'<text text-anchor="middle" x="{x:.1f}" y="{HEIGHT - 8}">{markup(point.label)}</text>'
    if chart.limit is not None:
        level = y(chart.limit)
        yield f'<path class="mark" d="M{_LEFT} {level:.1f}H{WIDTH - RIGHT}"/>'
        yield f'<text class="word" x="{_LEFT}" y="{level - 4:.1f}">{markup(chart.limit_label)}</text>'
    yield "</svg>"
