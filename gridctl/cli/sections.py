"""Print a document's sections as plain text. Cells wrap, because a cut number is a wrong number."""

from collections.abc import Iterator, Sequence
from itertools import zip_longest

from gridctl.cli.output import GAP, display_width, escape, fit, wrap
from gridctl.history.report.charts import Chart
from gridctl.history.report.document import Block, Items, Raw, Section, Table, Text

_PROSE_WIDTH = 100


def render(sections: Sequence[Section], width: int | None) -> str:
    """Return the sections for a terminal of this width; None is no limit."""
    texts = []
    for section in sections:
        blocks = ["\n".join(_lines(block, width)) for block in section.blocks]
        title = escape(section.title)
        rule = "-" * min(display_width(title), width or _PROSE_WIDTH)
        texts.append(f"{title}\n{rule}\n" + "\n\n".join(filter(None, blocks)) + "\n")
    return "\n".join(texts)


def _lines(block: Block, width: int | None) -> Iterator[str]:
    prose = min(width or _PROSE_WIDTH, _PROSE_WIDTH)
    if isinstance(block, Text):
        yield from wrap(escape(block.text), prose) if width else [escape(block.text)]
    elif isinstance(block, Items):
        for item in block.items:
            yield "- " + "\n  ".join(wrap(escape(" ".join(item).strip()), max(1, prose - 2)))
    elif isinstance(block, Raw):
        yield from map(escape, block.lines)
    elif isinstance(block, Table):
        yield from _table(block, width)
    elif isinstance(block, Chart):
        from gridctl.history.report.chart_text import draw

        yield from (line.rstrip() for line in draw(block, prose).plain.splitlines())


def _table(table: Table, width: int | None) -> Iterator[str]:
    heads = [[head.upper() for head in table.heads]] if table.heads else []
    rows = [[escape(cell) or "-" for cell in row] for row in (*heads, *table.rows)]
    columns = list(zip(*rows, strict=True))
    widths = [max(map(display_width, column)) for column in columns]
    if width:
        words = [
            max(display_width(word) for cell in column for word in cell.split(" ")) for column in columns
        ]
        while sum(widths) + len(GAP) * (len(widths) - 1) > width and widths != words:
            widths[max(range(len(widths)), key=lambda at: (widths[at] > words[at], widths[at]))] -= 1
        widths = fit(widths, width)
    for row in rows:
        for line in zip_longest(*map(wrap, row, widths), fillvalue=""):
            padded = (
                text + " " * (room - display_width(text)) for text, room in zip(line, widths, strict=True)
            )
            yield GAP.join(padded).rstrip()
