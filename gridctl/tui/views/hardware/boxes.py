"""A scrolling page of framed boxes, with a cursor on the lines that lead to another view."""

from collections.abc import Iterator, Sequence
from typing import ClassVar, NamedTuple

from textual.binding import Binding, BindingType
from textual.content import Content

from gridctl.tui.views.base import Subject, View
from gridctl.tui.views.detail import Page, PageView
from gridctl.tui.widgets.text import hanging, short

#: A frame with its padding, and the cursor's mark.
FRAME_CELLS, MARK_CELLS = 4, 2
#: From this width on, boxes of text stand side by side.
WIDE_CELLS = 140


class Link(NamedTuple):
    """A line that Enter opens."""

    line: Content
    to: Subject


#: Already escaped for a terminal. Plain text is wrapped, the others are cut.
Line = str | Content | Link


class Box(NamedTuple):
    """Looks like a `Panel`, but is part of the page's text and as high as its lines."""

    title: str
    lines: Sequence[Line]
    note: str = ""
    tone: str = ""
    stale: bool = False


def toned(text: str, tone: str) -> Content:
    """Return text in a colour of the theme, or ("") in none."""
    return Content.styled(text, f"${tone}") if tone else Content(text)


class BoxView(PageView):
    """Subclasses implement `boxes`."""

    DEFAULT_CSS = "BoxView Page { padding-left: 0; } BoxView Page > Static { text-wrap: nowrap; }"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j,down", "move(1)", "Down", show=False, id="page.down", priority=True),
        Binding("k,up", "move(-1)", "Up", show=False, id="page.up", priority=True),
        Binding("enter", "follow", "Open the selected line", show=False, id="hardware.open"),
        Binding("u", "up", "One level up", show=False, id="hardware.up"),
        Binding("l,right", "sibling(1)", "Next rack, node, GPU or Xid", show=False, id="hardware.next"),
        Binding("h,left", "sibling(-1)", "The previous one", show=False, id="hardware.before"),
    ]
    hints = {
        **View.hints,
        "hardware.open": "open",
        **PageView.hints,
        "hardware.up": "up",
        "hardware.next": "next",
    }
    framed = False

    def __init__(self) -> None:
        super().__init__()
        self.selected: Subject | None = None
        self.chosen: Subject | None = None  #: until there is one, the first link is selected
        self._links: dict[Subject, int] = {}  # the line of each
        self._tops: list[int] = []
        self._boxes: list[Box] = []

    def boxes(self) -> Iterator[list[Box]]:
        """Yield the rows of boxes."""
        raise NotImplementedError

    def above(self) -> tuple[str, str]:
        """Return the view and subject one level up."""
        raise NotImplementedError

    def neighbours(self) -> list[str]:
        """Return the subjects on this level, in order."""
        raise NotImplementedError

    @property
    def line_width(self) -> int:
        return max(20, self.app.size.width - 1)

    def beside(self, *boxes: Box) -> list[list[Box]]:
        """Return the boxes in one row, or on a narrow screen in a row each."""
        return [list(boxes)] if self.line_width >= WIDE_CELLS else [[box] for box in boxes]

    def open(self, about: str) -> None:
        if about != self.about:
            self.chosen = None
        super().open(about)

    def lines(self) -> list[Content]:
        rows = list(self.boxes())
        if self.stale_reason():  # an old verdict must not look safe
            rows = [[box._replace(tone=box.tone and "blind") for box in row] for row in rows]
        self._boxes, self._links, self._tops = [box for row in rows for box in row], {}, []
        links = [line.to for box in self._boxes for line in box.lines if isinstance(line, Link)]
        self.selected = self.chosen if self.chosen in links else next(iter(links), None)
        lines: list[Content] = []
        for row in rows:
            self._tops.append(len(lines))
            widths = [(self.line_width + at) // len(row) - FRAME_CELLS for at in range(len(row))]
            bodies = [self._body(box, width, len(lines) + 1) for box, width in zip(row, widths, strict=True)]
            height = max(map(len, bodies))
            drawn = [_framed(*each, height) for each in zip(row, bodies, widths, strict=True)]
            lines += map(Content("").join, zip(*drawn, strict=True))
        return lines

    def _body(self, box: Box, width: int, top: int) -> list[Content]:
        body: list[Content] = []
        for line in box.lines:
            if isinstance(line, Link):
                self._links[line.to] = top + len(body)
                mark = Content.styled("> ", "bold $accent") if line.to == self.selected else Content("  ")
                marked = (mark + line.line).truncate(width, ellipsis=True, pad=True)
                body.append(marked.stylize_before("bold on $panel") if line.to == self.selected else marked)
            elif isinstance(line, str):
                body += map(Content, hanging(line[: len(line) - len(line.lstrip())], line.lstrip(), width))
            else:
                body.append(line)
        return [toned(line.plain, "dim") for line in body] if box.stale or self.stale_reason() else body

    @property
    def text(self) -> str:
        lines = (line for box in self._boxes for line in (box.title, *box.lines, box.note))
        return "\n".join(str(line.line if isinstance(line, Link) else line) for line in lines)

    def check_action(self, action: str, parameters: tuple[object, ...]) -> bool | None:
        """Leave the keys to the chooser while it is open."""
        return not self.query("Chooser.open")

    def action_move(self, by: int) -> None:
        """Select the next link on the screen, or else scroll, so that all text can be reached."""
        page, order = self.query_one(Page), list(self._links)[::by]
        later = order[order.index(self.selected) + 1 :] if self.selected in order else []
        height = page.size.height or self.app.size.height
        shown = [link for link in later if -1 <= self._links[link] - page.scroll_y <= height]
        if shown:
            self.chosen = shown[0]
        if not shown or not 0 <= self._links[shown[0]] - page.scroll_y < height:
            page.scroll_to(y=page.scroll_y + by, animate=False, immediate=True)
        if shown:
            self.show()

    def action_section(self, by: int) -> None:
        page = self.query_one(Page)
        if beyond := [top for top in self._tops[::by] if (top - page.scroll_y) * by > 0]:
            page.scroll_to(y=beyond[0], animate=False, immediate=True)

    def action_follow(self) -> None:
        """Open the selected line."""
        if self.selected:
            self.open_subject(self.selected)

    def action_up(self) -> None:
        """Go one level up."""
        self.console.go(*self.above())

    def action_sibling(self, by: int) -> None:
        """Open the next or the previous subject on this level."""
        if self.about in (names := self.neighbours()):
            self.console.go(self.name, names[(names.index(self.about) + by) % len(names)])


def _framed(box: Box, body: list[Content], width: int, height: int) -> Iterator[Content]:
    edge = f"${box.tone}" if box.tone else "$dim 60%"
    title = Content.styled(f" {short(box.title, width - 2)} ", f"bold ${box.tone or 'accent'}")
    note = toned(box.note and f" {short(box.note, width - 2)} ", "dim")
    yield Content.assemble(("╭─", edge), title, ("─" * (width - title.cell_length) + "─╮", edge))
    for line in body + [Content("")] * (height - len(body)):
        yield Content.assemble(("│ ", edge), line.truncate(width, ellipsis=True, pad=True), (" │", edge))
    yield Content.assemble(("╰─" + "─" * (width - note.cell_length), edge), note, ("─╯", edge))
