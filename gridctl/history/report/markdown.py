"""Render a document as Markdown (CommonMark with tables). Plots become pointers to the HTML form. Pure."""

from gridctl.history.report import chart_text
from gridctl.history.report.document import Block, Document, Figure, Items, Links, Raw, Table, Text
from gridctl.history.report.escape import address, code, fenced, markdown

_CHART_CELLS = 96


def write(document: Document) -> str:
    """Return the document as Markdown."""
    parts = [f"# {markdown(document.title)}"]
    for section in document.sections:
        blocks = [_block(block) for block in section.blocks if not isinstance(block, Figure)]
        figures = [block for block in section.blocks if isinstance(block, Figure)]
        parts += [f"## {markdown(section.title)}", *blocks]
        if figures:
            parts.append("\n".join(_figure(figure) for figure in figures))
    return "\n\n".join(parts) + "\n"


def _block(block: Block) -> str:
    match block:
        case Text(text):
            return markdown(text)
        case Items(items):
            return "\n".join(
                f"* {markdown(text)}" + (f": {code(command)}" if command else "") for text, command in items
            )
        case Raw(lines):
            return fenced([*lines])
        case Links(links):
            return "\n".join(f"* {markdown(text)}: {_link(url)}" for text, url in links)
        case Table(heads, rows):
            head = [markdown(text) for text in heads] or [""] * len(rows[0])
            body = [[markdown(text) for text in row] for row in rows]
            table = [head, ["---"] * len(head), *body]
            return "\n".join(f"| {' | '.join(row)} |" for row in table)
        case Figure():
            return _figure(block)
        case _:
            return fenced(chart_text.draw(block, _CHART_CELLS).plain.splitlines())


def _link(target: str) -> str:
    safe = address(target)
    return f"<{safe}>" if safe else markdown(target)


def _figure(figure: Figure) -> str:
    plot = figure.plot
    if plot.missing:
        return f"* {markdown(plot.title)}: {markdown(plot.missing)}"
    return f"* {markdown(plot.title)}: {len(plot.series)} series; plot with `gridctl incident report -f html`"
