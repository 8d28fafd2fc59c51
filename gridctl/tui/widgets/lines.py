"""Coloured lines that are drawn to fit, and repainted only where they change."""

from collections.abc import Callable, Sequence
from itertools import zip_longest

from rich.cells import cell_len
from rich.segment import Segment
from rich.style import Style

from gridctl.tui.widgets.scroll import Sheet
from gridctl.tui.widgets.text import fitted

#: Pieces of text, each with its styles: names of the theme's colours, "bold" or "reverse".
Line = list[tuple[str, str]]
_RULES = {name: f"color: ${name}" for name in ("good", "warn", "bad", "blind", "dim", "accent")} | {
    name: f"text-style: {name}" for name in ("bold", "reverse")
}


def padded(line: Line, width: int) -> Line:
    """Return a line cropped or padded to a width."""
    found = []
    for text, style in line:
        cells = min(width, cell_len(text))
        found.append((fitted(text, cells), style))
        width -= cells
    return [*found, (" " * width, "")]


def tiled(blocks: Sequence[list[Line]], columns: int, cells: int, cursor: int | None) -> list[Line]:
    """Lay out blocks in rows of `columns`, each `cells` wide, and mark the one at `cursor`."""
    tall = max(map(len, blocks))
    lines: list[Line] = [[] for _ in range(-(-len(blocks) // columns) * tall)]
    for index, block in enumerate(blocks):
        for y, line in enumerate(block):
            mark = ">" if (index, y) == (cursor, 0) else " "
            lines[index // columns * tall + y] += [(mark, "accent bold"), *padded(line, cells - 1)]
    return lines


class Lines(Sheet, can_focus=False):
    """Shows what `draw` returns for a width and a height. The text is escaped and cropped here."""

    DEFAULT_CSS = "".join(f"Lines > .lines--{name} {{ {rule}; }}" for name, rule in _RULES.items())
    COMPONENT_CLASSES = {f"lines--{name}" for name in _RULES}

    def __init__(self, draw: Callable[[int, int], list[Line]], classes: str | None = None) -> None:
        super().__init__(classes=classes)
        self._draw = draw
        self._lines: list[Line] = []

    def redraw(self) -> None:
        """Draw the lines again."""
        if self.line_width and self.height:
            before, self._lines = self._lines, self._draw(self.line_width, self.height)
            self.repaint({y for y, (old, new) in enumerate(zip_longest(before, self._lines)) if old != new})

    def resized(self) -> None:
        self.redraw()

    def segments(self, y: int) -> list[Segment]:
        line = padded(self._lines[y] if y < len(self._lines) else [], self.line_width)
        return [Segment(text, self._style(names)) for text, names in line]

    def _style(self, names: str) -> Style:
        if names not in self._styles:
            parts = (self.get_component_rich_style(f"lines--{name}", partial=True) for name in names.split())
            self._styles[names] = self.final(sum(parts, self.rich_style))
        return self._styles[names]
