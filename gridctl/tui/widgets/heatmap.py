"""The heat map: a line for each node, a cell for each GPU, and as many racks side by side as fit.

Needs these theme variables (colours), which the app provides in `get_theme_variable_defaults`: $heat-0 to
$heat-7 (calm to worst) and $blind. The others ($foreground, $background) are Textual's own.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import ClassVar, NamedTuple

from rich.cells import cell_len
from rich.color_triplet import ColorTriplet
from rich.segment import Segment
from rich.style import Style
from textual import events
from textual.binding import Binding, BindingType
from textual.message import Message
from textual.reactive import var

from gridctl.tui.widgets.scroll import Sheet, exactly
from gridctl.tui.widgets.text import fitted

#: A level, 0 (calm) to 7, and its letter; "." means fine.
Cell = tuple[int, str]
#: A part of a line: its text and the names of its styles.
Part = tuple[str, tuple[str, ...]]

BLOCKS = "▁▂▃▄▅▆▇█"
FINE, BLIND = ".", "?"
NAME_CELLS = 20  #: longer node names are truncated
PIECE_ROWS = 32  #: a group with more nodes continues in the next column
GAP = 2
_PIECES_MAX = 8192  #: size of the cache of painted names and rows of cells


@dataclass(frozen=True)
class Group:
    """A rack: its name and its nodes' names. No two nodes share a name."""

    title: str
    nodes: Sequence[str]


class Spot(NamedTuple):
    """The content of one column of one line: a title or a node."""

    title: str = ""
    node: str = ""


class Heat(Sheet, inherit_bindings=False):
    """Every GPU of a fleet, with a cursor that moves from node to node.

    Colour is redundant: a cell that is not fine always shows its letter, and a block's height shows its
    level.
    """

    DEFAULT_CSS = """
    Heat > .heat--title { color: $foreground; text-style: bold; }
    Heat > .heat--0 { color: $heat-0; }
    Heat > .heat--1 { color: $heat-1; }
    Heat > .heat--2 { color: $heat-2; }
    Heat > .heat--3 { color: $heat-3; }
    Heat > .heat--4 { color: $heat-4; }
    Heat > .heat--5 { color: $heat-5; }
    Heat > .heat--6 { color: $heat-6; }
    Heat > .heat--7 { color: $heat-7; }
    Heat > .heat--blind { color: $blind; }
    Heat > .heat--found { text-style: bold reverse; }
    Heat > .heat--cursor { text-style: reverse; }
    """
    COMPONENT_CLASSES: ClassVar[set[str]] = {
        "heat--title",
        "heat--blind",
        "heat--found",
        "heat--cursor",
        *(f"heat--{level}" for level in range(8)),
    }
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j,down", "down(1)", "Down", show=False, id="heat.down"),
        Binding("k,up", "down(-1)", "Up", show=False, id="heat.up"),
        Binding("h,left", "right(-1)", "Left", show=False, id="heat.left"),
        Binding("l,right", "right(1)", "Right", show=False, id="heat.right"),
        Binding("g,home", "to(0)", "First", show=False, id="heat.first"),
        Binding("G,end", "to(-1)", "Last", show=False, id="heat.last"),
        Binding("pagedown", "page(1)", "Page down", show=False, id="heat.page_down"),
        Binding("pageup", "page(-1)", "Page up", show=False, id="heat.page_up"),
        Binding("enter", "open", "Open", id="heat.open"),
    ]

    @dataclass
    class NodeMessage(Message):
        """The base class of messages about a node."""

        node: str

    class Moved(NodeMessage):
        """The cursor moved to another node; "" means none."""

    class Opened(NodeMessage):
        """Enter was pressed on the node."""

    ascii: var[bool] = var(False)  #: ASCII only, no blocks

    def __init__(self) -> None:
        super().__init__()
        self.cursor = ""  #: the selected node
        self._groups: Sequence[Group] = ()
        self._in_order: list[str] = []
        self._marks: dict[str, str] = {}
        self._cells: Callable[[str], Sequence[Cell]] = lambda _: ()
        self._name_width = self._cells_width = 0
        self._lines: list[list[Spot]] = []
        self._where: dict[str, tuple[int, int]] = {}  # line and column of a node
        self._painted: dict[int, tuple[list[Sequence[Cell]], list[Segment]]] = {}  # cells, segments
        self._pieces: dict[object, list[Segment]] = {}  # by name, or by cells: most nodes share theirs

    # Contents

    def place(self, groups: Sequence[Group], gpus: int, cells: Callable[[str], Sequence[Cell]]) -> None:
        """Lay out new groups, with room for `gpus` cells per node. `cells` is as for `colour`."""
        self._groups, self._cells_width, self._cells = groups, gpus, cells
        self._in_order = [node for group in groups for node in group.nodes]
        self._lay_out(self.line_width)
        self.slide(self.top, len(self._lines))
        if self.cursor not in self._where:
            self._set_cursor(next(iter(self._in_order), ""))
        self.refresh()

    def colour(self, cells: Callable[[str], Sequence[Cell]]) -> None:
        """Repaint what changed. `cells` returns a node's cells, and is called only for visible nodes."""
        self._cells = cells
        shown = range(self.top, min(len(self._lines), self.top + self.height))
        self._painted = {
            line: painted
            for line, painted in self._painted.items()
            if line in shown and painted[0] == self._cells_in(line)
        }
        self._repaint(set(shown) - self._painted.keys())

    def mark(self, marks: dict[str, str]) -> None:
        """Show one letter between these nodes' names and their cells."""
        if marks != self._marks:
            self._marks = marks
            self._forget()
            self.refresh()

    @property
    def lines_used(self) -> int:
        return len(self._lines)

    def _cells_in(self, line: int) -> list[Sequence[Cell]]:
        return [self._cells(spot.node) for spot in self._lines[line] if spot.node]

    def _lay_out(self, width: int) -> None:
        """Split the groups into pieces and lay them out in as many columns as fit, band below band."""
        self._forget()
        longest = max(map(cell_len, (*self._in_order, *(group.title for group in self._groups))), default=0)
        self._name_width = max(1, min(longest, NAME_CELLS, width - self._cells_width - 2))
        columns = max(1, (width + GAP) // (self._piece_width + GAP))
        pieces = [piece for group in self._groups for piece in _pieces(group.title, group.nodes)]
        self._lines = []
        for at in range(0, len(pieces), columns):
            band = pieces[at : at + columns]
            for line in range(max(map(len, band))):
                self._lines.append([piece[line] if line < len(piece) else Spot() for piece in band])
            self._lines.append([])
        self._where = {
            spot.node: (y, x)
            for y, line in enumerate(self._lines)
            for x, spot in enumerate(line)
            if spot.node
        }

    @property
    def _piece_width(self) -> int:
        return 1 + self._name_width + 1 + self._cells_width

    # Cursor

    def move_to(self, node: str) -> None:
        """Move the cursor to `node`. Raises `KeyError` if it is not shown."""
        if node not in self._where:
            raise KeyError(node)
        self._set_cursor(node)

    def _set_cursor(self, node: str) -> None:
        if node == self.cursor:
            return
        lines = {self._where[name][0] for name in (self.cursor, node) if name in self._where}
        self.cursor = node
        self._repaint(lines)
        self._scroll_to_cursor()
        self.post_message(self.Moved(node))

    def _scroll_to_cursor(self) -> None:
        if self.cursor not in self._where or not self.height:
            return
        line, top = self._where[self.cursor][0], self.top
        if line <= top:
            # Scroll the rack's title into view with its first node.
            self.slide(line - 1)
        elif line >= top + self.height:
            self.slide(line - self.height + 1)

    def action_down(self, by: int) -> None:
        """Move to the next node below (or above) in this column."""
        self._seek(by, 1)

    def action_page(self, pages: int) -> None:
        """Move by one screen in this column."""
        self._seek(pages, max(1, self.height - 2))

    def _seek(self, direction: int, lines: int) -> None:
        """Move to the first node at least `lines` away, or else to the last one in that direction."""
        if self.cursor not in self._where:
            return
        y, x = self._where[self.cursor]
        ahead = range(y + 1, len(self._lines)) if direction > 0 else range(y - 1, -1, -1)
        found = ""
        for line in ahead:
            if x < len(self._lines[line]) and self._lines[line][x].node:
                found = self._lines[line][x].node
                if abs(line - y) >= lines:
                    break
        if found:
            self._set_cursor(found)

    def action_right(self, by: int) -> None:
        """Move to the node in the adjacent column, or to that column's last node if it is shorter."""
        if self.cursor not in self._where:
            return
        y, x = self._where[self.cursor]
        while 0 <= x + by < len(self._lines[y]) and not self._lines[y][x + by].node:
            y -= 1
        if 0 <= x + by < len(self._lines[y]):
            self._set_cursor(self._lines[y][x + by].node)

    def action_to(self, at: int) -> None:
        """Move to the first or (-1) last node."""
        if self._in_order:
            self._set_cursor(self._in_order[at])

    def action_open(self) -> None:
        """Post `Opened` for the selected node."""
        if self.cursor:
            self.post_message(self.Opened(self.cursor))

    def on_click(self, event: events.Click) -> None:
        """Move the cursor to the clicked node."""
        y, x = self.top + event.y, event.x // (self._piece_width + GAP)
        if self.slide_by_bar(event):
            return
        if y < len(self._lines) and x < len(self._lines[y]) and self._lines[y][x].node:
            self._set_cursor(self._lines[y][x].node)

    # Painting

    def notify_style_update(self) -> None:
        """Discard everything painted, after a change of theme or style."""
        super().notify_style_update()
        self._forget()

    def watch_ascii(self) -> None:
        self._forget()
        self.refresh()

    def resized(self) -> None:
        """Lay out the groups again and keep the cursor visible."""
        self._lay_out(self.line_width)
        self.slide(self.top, len(self._lines))
        self._scroll_to_cursor()

    def _forget(self) -> None:
        self._painted.clear()
        self._pieces.clear()

    def _repaint(self, lines: set[int]) -> None:
        for line in lines:
            self._painted.pop(line, None)
        self.repaint(lines)

    def _line(self, line: int) -> list[Segment]:
        """Return one line across the racks; all columns have the same width."""
        if len(self._pieces) > _PIECES_MAX:
            self._pieces.clear()
        segments: list[Segment] = []
        pieces, cursor = self._pieces, self.cursor
        for at, spot in enumerate(self._lines[line]):
            if (name := (spot, at > 0, spot.node == cursor)) not in pieces:
                pieces[name] = self._styled(self._named(spot, " " * GAP if at > 0 else ""))
            segments += pieces[name]
            if spot.node:
                if (cells := tuple(self._cells(spot.node))) not in pieces:
                    pieces[cells] = self._styled(_runs(cells, self._cells_width, self.ascii))
                segments += pieces[cells]
        return segments

    def _named(self, spot: Spot, gap: str) -> list[Part]:
        if not spot.node:
            return [(gap + fitted(f" {spot.title}", self._piece_width), ("title",))]
        name = fitted(spot.node, self._name_width, ellipsis=">" if self.ascii else "…")
        mark: Part = (self._marks[spot.node], ("cursor",)) if spot.node in self._marks else (" ", ())
        if spot.node == self.cursor:
            return [(gap, ()), (f">{name}", ("cursor",)), mark]
        return [(f"{gap} {name}", ()), mark] if spot.node in self._marks else [(f"{gap} {name} ", ())]

    def _styled(self, parts: Sequence[Part]) -> list[Segment]:
        return [Segment(text, self._style(names)) for text, names in parts if text]

    def _style(self, names: tuple[str, ...]) -> Style:
        if names not in self._styles:
            style = self.rich_style
            for name in names:
                style += self.get_component_rich_style(f"heat--{name}", partial=True)
            if "found" in names and style.color:  # in reverse video, the background is the text colour
                style += Style(bgcolor=_readable_on(style.color.get_truecolor()))
            self._styles[names] = self.final(style)
        return self._styles[names]

    def segments(self, y: int) -> list[Segment]:
        """Return one line of racks, or a blank line."""
        line = self.top + y
        if line >= len(self._lines):
            return [Segment(" " * self.line_width, self._style(()))]
        if line not in self._painted:
            cells = max(0, len(self._lines[line]) * (self._piece_width + GAP) - GAP)
            segments = exactly(self._line(line), cells, self.line_width, self._style(()))
            self._painted[line] = (self._cells_in(line), segments)
        return self._painted[line][1]

    def lines(self, width: int, height: int) -> list[str]:
        """Return the plain text that would be visible at this size."""
        top = self.top
        self._lay_out(width)
        texts = [
            "".join(segment.text for segment in self._line(line))
            for line in range(top, min(top + height, len(self._lines)))
        ]
        self._lay_out(self.line_width)
        return [fitted(text, width, ellipsis="").rstrip() for text in texts]


def _runs(cells: tuple[Cell, ...], cell_width: int, letters: bool) -> tuple[Part, ...]:
    """Return a node's cells at exactly `cell_width` width, merging equal neighbours."""
    parts: list[Part] = []
    for cell, run in groupby(cells[:cell_width]):
        level, letter, length = max(0, min(cell[0], 7)), fitted(cell[1], 1), len(list(run))
        tone = "blind" if letter == BLIND else str(level)
        if letter == FINE:
            parts.append(((letter if letters else BLOCKS[level]) * length, (tone,)))
        else:
            parts.append((letter * length, (tone, "found")))
    return (*parts, (" " * (cell_width - len(cells)), ()))


def _readable_on(colour: ColorTriplet) -> str:
    """Return black or white, whichever contrasts more in luminance."""
    red, green, blue = ((part / 255) ** 2.2 for part in colour)
    return "#000000" if 0.2126 * red + 0.7152 * green + 0.0722 * blue > 0.18 else "#ffffff"


def _pieces(title: str, nodes: Sequence[str]) -> list[list[Spot]]:
    """Split a group into columns, each with a title and at most `PIECE_ROWS` nodes."""
    return [
        [
            Spot(title=f"{title} +{at}" if at else title),
            *(Spot(node=node) for node in nodes[at : at + PIECE_ROWS]),
        ]
        for at in range(0, max(1, len(nodes)), PIECE_ROWS)
    ]
