"""Chart one column of a result: a line over time, or else a bar for each row. Pure."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from gridctl.tui.data.times import utc
from gridctl.tui.views.history.lines import Line
from gridctl.tui.views.history.result import Result, is_number, shown
from gridctl.tui.widgets.plotting import Point, plot
from gridctl.tui.widgets.text import fitted

Rows = Sequence[Sequence[Any]]

#: The columns that answer the built-in questions, which are charted first.
_ANSWERS = "usd gpu_h mtbf_h median_s false_share faults pause_ms".split()
_ANSWERS += "good_share spare_share lift recovered_gpu_h".split()
_EIGHTHS = " ▏▎▍▌▋▊▉"


def measures(result: Result) -> list[int]:
    """Return the columns that can be charted, the most telling first."""
    ranks = {name: at for at, name in enumerate(_ANSWERS)}
    found = filter(result.is_numeric, range(len(result.names)))
    return sorted(found, key=lambda at: ranks.get(result.names[at], len(ranks)))


def is_series(result: Result) -> bool:
    """Return whether the first column is a time that never repeats, as it would for several GPUs."""
    rows = result.rows
    return (
        result.names[0].endswith("_unix_s") and len({r[0] for r in rows if is_number(r[0])}) == len(rows) > 2
    )


def time_plot(points: Sequence[Point], width: int, height: int, *, ascii: bool) -> Iterator[Line]:  # noqa: A002
    """Yield a plot, with its first and last time below."""
    if points:
        yield from ([(line, "accent")] for line in plot(points, width, height - 1, ascii=ascii))
        first, last = (utc(end(t_unix_s for t_unix_s, _ in points)) for end in (min, max))
        yield [(fitted(f"{first} {last:>{max(1, width - len(first) - 1)}}", width), "dim")]


def bars(names: Sequence[str], rows: Rows, measure: int, width: int, *, ascii: bool) -> Iterator[Line]:  # noqa: A002
    """Yield a bar from zero for each row. An unknown value gets no bar, and a negative one is of dashes."""
    labels, values = _labels(names, rows, measure), [row[measure] for row in rows]
    texts = ["unknown" if value is None else shown(names[measure], value) for value in values]
    left, right = (min(width // 3, max(map(len, column), default=0)) for column in (labels, texts))
    most = max((abs(value) for value in values if is_number(value)), default=0)
    room = max(0, width - left - right - 2)
    for label, value, text in zip(labels, values, texts, strict=True):
        bar = ""
        if is_number(value) and value and room:
            whole, rest = divmod(max(1, round(abs(value) / most * room * 8)), 8)
            glyph = "-" if value < 0 else "#" if ascii else ""
            bar = glyph * max(1, whole) or "█" * whole + _EIGHTHS[rest].strip()
        figure = fitted(text, right, right=True) + " "
        yield [
            (fitted(label, left) + " ", ""),
            (figure, "bold" if is_number(value) else "warn"),
            (bar, "accent"),
        ]


def _labels(names: Sequence[str], rows: Rows, measure: int) -> list[str]:
    """Name the rows by their first columns that differ."""
    others = [at for at in range(len(names)) if at != measure][:3]
    differing = [at for at in others if any(row[at] != rows[0][at] for row in rows)]
    worded = [at for at in differing or others if any(isinstance(row[at], str) for row in rows)]
    chosen = worded[:2] or (differing or others)[:1]
    return [" ".join(shown(names[at], row[at])[:100] for at in chosen) for row in rows]


def counted(result: Result, name: str, what: str) -> Result:
    """Return how many rows, called `what`, have each value of a column."""
    at = result.names.index(name)
    return Result((name, f"{what} by {name}"), Counter(row[at] for row in result.rows).most_common())
