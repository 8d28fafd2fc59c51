"""Scrolling text that is laid out for the size that it gets."""

from collections.abc import Callable, Iterable, Iterator
from typing import ClassVar

from rich.cells import chop_cells
from rich.segment import Segment
from textual.binding import Binding, BindingType

from gridctl.common.visible import visible
from gridctl.tui.widgets.scroll import Sheet
from gridctl.tui.widgets.text import hanging

#: Pieces of escaped text, each with its tone.
Line = list[tuple[str, str]]
#: Takes the width and height in cells.
Layout = Callable[[int, int], Iterable[Line]]

_CHARS_MAX = 20_000


def folded(text: str, width: int) -> list[str]:
    """Escape and wrap text, which may have wide characters."""
    width = max(2, width)
    text = visible(text[:_CHARS_MAX]) + ("…" if len(text) > _CHARS_MAX else "")
    return [part for line in hanging("", text, width) for part in chop_cells(line, width)] or [""]


def paragraph(text: str, width: int, tone: str = "", head: str = "") -> Iterator[Line]:
    """Yield wrapped text, indented behind a dim `head`."""
    for at, line in enumerate(folded(text, width - len(head))):
        yield [(" " * len(head) if at else head, "dim"), (line, tone)]


class TextPane(Sheet, inherit_bindings=False):
    """Shows what a `Layout` returns, and paints only the visible lines."""

    DEFAULT_CSS = """
    TextPane > .lines--good { color: $good; text-style: bold; }
    TextPane > .lines--warn { color: $warn; }
    TextPane > .lines--bad { color: $bad; text-style: bold; }
    TextPane > .lines--dim { color: $dim; }
    TextPane > .lines--accent { color: $accent; }
    TextPane > .lines--heading { color: $accent; text-style: bold; }
    TextPane > .lines--bold { text-style: bold; }
    """
    COMPONENT_CLASSES: ClassVar[set[str]] = {
        f"lines--{tone}" for tone in ("good", "warn", "bad", "dim", "accent", "heading", "bold")
    }
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j,down", "by(1)", "Down", show=False, id="page.down"),
        Binding("k,up", "by(-1)", "Up", show=False, id="page.up"),
        Binding("g,home", "page(-1000000)", "Top", show=False, id="page.top"),
        Binding("G,end", "page(1000000)", "End", show=False, id="page.end"),
        Binding("pagedown", "page(1)", "Page down", show=False, id="page.page_down"),
        Binding("pageup", "page(-1)", "Page up", show=False, id="page.page_up"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self.laid_out: list[Line] = []
        self._lay_out: Layout = lambda *_: ()

    def draw(self, layout: Layout) -> None:
        """Replace the text."""
        self._lay_out, self.top = layout, 0
        self.resized()

    def say(self, text: str, tone: str = "dim") -> None:
        """Replace the text by paragraphs of one tone."""
        self.draw(
            lambda width, _: (line for part in text.splitlines() for line in paragraph(part, width, tone))
        )

    def resized(self) -> None:
        self.laid_out = list(self._lay_out(self.line_width or 80, self.height))
        self.slide(self.top, len(self.laid_out))
        self.refresh()

    def action_by(self, lines: int) -> None:
        """Scroll by lines."""
        self.slide(self.top + lines)

    def action_page(self, pages: int) -> None:
        """Scroll by screens."""
        self.action_by(pages * max(1, self.height - 1))

    def segments(self, y: int) -> list[Segment]:
        plain = self.final(self.rich_style)
        pieces = [
            Segment(text, self.final(self.get_component_rich_style(f"lines--{tone}")) if tone else plain)
            for line in self.laid_out[self.top + y : self.top + y + 1]
            for text, tone in line
        ]
        return Segment.adjust_line_length(pieces, self.line_width, plain)

    @property
    def text(self) -> str:
        """Return all lines as plain text."""
        return "\n".join("".join(text for text, _ in line).rstrip() for line in self.laid_out)
