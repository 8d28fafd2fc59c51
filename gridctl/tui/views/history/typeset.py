"""Lay out the document of a report or a review for a terminal. Pure."""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from rich.cells import cell_len

from gridctl.common.visible import visible
from gridctl.history.report import chart_text
from gridctl.history.report.document import Block, Document, Figure, Items, Links, Raw, Table, Text
from gridctl.tui.views.history.chart import time_plot
from gridctl.tui.views.history.lines import Line, folded, paragraph
from gridctl.tui.widgets.text import fitted

#: If a column would have to be wrapped narrower than this, each row becomes a paragraph.
_WRAPPED_CELLS_MIN = 24
_PLOT_LINES = 7


def typeset(document: Document, width: int, *, ascii: bool) -> Iterator[Line]:  # noqa: A002
    """Yield the lines. Each section starts with one in the tone `heading`."""
    for section in document.sections:
        title = visible(section.title)
        yield [(title, "heading"), (" " + "─" * (width - len(title) - 1), "dim")]
        for block in section.blocks:
            yield from _block(block, width, ascii)
            yield []


def _block(block: Block, width: int, ascii: bool) -> Iterator[Line]:  # noqa: A002
    match block:
        case Text(text):
            yield from paragraph(text, width)
        case Items(items) | Links(items):
            for text, target in items:
                yield from paragraph(text, width, head="* ")
                yield from paragraph(target, width, "accent", "    ") if target else ()
        case Raw(lines):
            for line in lines:
                yield from paragraph(line, width, head="│ ")
        case Table(heads, rows):
            yield from _table(heads, rows, width)
        case Figure(plot):
            yield from paragraph(
                f"{plot.title}: {plot.missing or plot.unit}", width, "" if plot.missing else "bold"
            )
            for series in plot.series:
                yield from paragraph(series.name, width, "dim")
                yield from time_plot(series.points, width, _PLOT_LINES, ascii=ascii)
            if plot.left_out:
                yield from paragraph(f"{plot.left_out} more series not shown", width, "dim")
        case _:
            yield from chart_text.lines(block, width, ascii=ascii)


def _table(heads: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> Iterator[Line]:
    rows = [heads, *rows] if heads else rows
    wanted = [max(cell_len(visible(cell)) for cell in column) for column in zip_longest(*rows, fillvalue="")]
    limits = range(width, _WRAPPED_CELLS_MIN - 1, -1)
    limit = next((most for most in limits if sum(min(w, most) + 2 for w in wanted) - 2 <= width), 0)
    if limit < width // 2 and "local" in heads:  # the same time is beside it in UTC
        kept = [[cell for head, cell in zip(heads, row, strict=True) if head != "local"] for row in rows]
        yield from _table(kept[0], kept[1:], width)
        return
    if not limit:
        for first, *rest in rows[bool(heads) :]:
            yield from paragraph(first, width, "bold")
            named = (
                f"{head}: {cell}" if head else cell for head, cell in zip_longest(heads[1:], rest) if cell
            )
            yield from paragraph("; ".join(named), width, head="  ")
        return
    for number, row in enumerate(rows):
        for cells in zip_longest(*(folded(cell, limit) for cell in row), fillvalue=""):
            yield [
                (
                    ("  " if at > 0 else "") + fitted(cell, min(wanted[at], limit)),
                    "" if (number if heads else at) else "dim",
                )
                for at, cell in enumerate(cells)
            ]
