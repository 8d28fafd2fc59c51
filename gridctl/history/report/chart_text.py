"""Draw a chart in terminal cells. Shapes carry the meaning, so it reads without colour. Pure."""

import textwrap
from collections.abc import Iterator

from rich.cells import cell_len, chop_cells, set_cell_size
from rich.text import Text

from gridctl.common.visible import visible
from gridctl.history.report.chart_rows import Row, caption, key, rows
from gridctl.history.report.charts import Chart

#: Pieces of escaped text, each with its tone.
Line = list[tuple[str, str]]

#: Each kind of span in Unicode and in ASCII. `inside` is a whisker over a bar; `sliver`, under half a cell.
_GLYPHS = {
    "": "  ",
    "solid": "█#",
    "light": "░:",
    "whisker": "─-",
    "inside": "▒=",
    "sliver": "▏.",
    "dot": "●o",
    "level": "│|",
}
_STYLES = {"accent": "cyan", "good": "bold green"}
_BAR_CELLS_MIN, _BAR_CELLS_MAX = 14, 72


def draw(chart: Chart, width: int, *, ascii: bool = False) -> Text:  # noqa: A002
    """Return the chart as styled text."""
    return Text("\n").join(
        Text.assemble(*((text, _STYLES.get(tone, tone)) for text, tone in line))
        for line in lines(chart, width, ascii=ascii)
    )


def lines(chart: Chart, width: int, *, ascii: bool = False) -> Iterator[Line]:  # noqa: A002
    """Yield lines of at most `width` cells. No label or number is cut: it moves above its bar."""
    yield from _wrapped(caption(chart), width, "bold")
    if not (found := rows(chart)):
        yield from _wrapped("no data", width, "dim")
        return
    texts = [(visible(row.label), row.value, visible(row.note)) for row in found]
    label_cells, value_cells, note_cells = (max(map(cell_len, column)) for column in zip(*texts, strict=True))
    room = width - value_cells - 2
    if note_cells:
        room -= note_cells + 2
    beside = room - label_cells >= _BAR_CELLS_MIN
    for row, (label, value, note) in zip(found, texts, strict=True):
        tone = "good" if row.marked else "accent"
        if room < _BAR_CELLS_MIN:
            yield from _wrapped(f"{label}: {value}  {note}".rstrip(), width, "")
            yield [(_bar(row, width, ascii), tone)]
            continue
        if not beside:
            yield from _wrapped(label, width, "")
        yield [
            (set_cell_size(label, label_cells + 1) if beside else " ", ""),
            (_bar(row, min(room - label_cells if beside else room, _BAR_CELLS_MAX), ascii), tone),
            (value.rjust(value_cells + 1), ""),
            (note and f"  {note}", "good" if row.marked else "dim"),
        ]
    meanings = (
        f"{_GLYPHS['inside'][ascii] if kind == 'whisker' else ''}{_GLYPHS[kind][ascii]} {text}"
        for kind, text in key(chart)
    )
    yield from _wrapped("  ".join(meanings), width, "dim")


def _wrapped(text: str, width: int, tone: str) -> Iterator[Line]:
    for line in textwrap.wrap(visible(text).strip(), max(2, width)):
        yield from ([(part, tone)] for part in chop_cells(line, max(2, width)))


def _bar(row: Row, cells: int, ascii: bool) -> str:  # noqa: A002
    kinds = [""] * max(1, cells)
    for span in row.spans:
        start, end = round(span.start * cells), round(span.end * cells)
        for at in range(start, end):
            kinds[at] = "inside" if span.kind == "whisker" and kinds[at] == "solid" else span.kind
        at = min(int(span.start * cells), cells - 1)
        if span.kind in ("dot", "level"):
            kinds[at] = span.kind
        elif start == end and span.end > span.start:
            kinds[at] = kinds[at] or "sliver"
    return "".join(_GLYPHS[kind][ascii] for kind in kinds)
