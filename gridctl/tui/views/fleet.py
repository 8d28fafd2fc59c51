"""The fleet view: a heat map of racks, nodes and GPUs."""

from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from gridctl.tui.views.base import Change, Subject, View
from gridctl.tui.views.fleet_colours import MODES, colours, groups, legend
from gridctl.tui.views.lists import NodesView
from gridctl.tui.views.overview.gpus import card
from gridctl.tui.views.overview.items import in_ascii
from gridctl.tui.widgets.heatmap import Heat
from gridctl.tui.widgets.lines import Line, Lines, tiled

_MARKS = {"cordoned": "C", "quarantined": "Q"}
_MARKS_LEGEND = " node: C cordoned, Q quarantined, S spare; then a cell for each GPU"
_CARD_CELLS = 38
#: The cards are shown if the map leaves this many lines free.
_CARDS_MIN_LINES = 3


class FleetView(View):
    """The heat map, coloured by one of `MODES`, and in the room that it leaves, the GPUs' readings."""

    BLANK = True  # the heat map covers it
    name = "fleet"
    DEFAULT_CSS = "FleetView > Lines { height: 2; } FleetView > .cards { display: none; margin-top: 1; }"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("r", "rack", "open the node's rack", id="heat.rack")]
    hints = {**View.hints, "console.acts": "act", "heat.open": "open", "console.mode": "colours"}

    def __init__(self) -> None:
        super().__init__(id=self.name)
        self.mode = "verdict"
        self.heat = Heat()
        self._legend = ""
        self._key = Lines(lambda *_: [[(_MARKS_LEGEND, "dim")], [(f" GPU:  {self._legend}", "dim")]])
        self._cards = Lines(self._draw_cards, "cards")
        self._marked = False
        self._placed = False  # the heat map's layout is up to date

    def compose(self) -> ComposeResult:
        yield self.heat
        yield self._key
        yield self._cards

    def cli_command(self) -> str:
        return "gridctl fleet"

    def subject(self) -> Subject | None:
        return Subject("node", self.heat.cursor) if self.heat.cursor else None

    def apply_change(self, change: Change) -> None:
        if change.touches("rack", "gpus"):
            self._placed = False
        if change.touches("state", "spare"):
            self._marked = False
        if self.is_current and (change.nodes != set() or change.now.jobs is not change.before.jobs):
            self._show()

    def open(self, about: str) -> None:
        self._show()

    def draw_ascii(self, only: bool) -> None:
        self.heat.ascii = only

    def empty_text(self) -> str:
        return "" if self.picture.nodes else NodesView.none

    def notes(self) -> list[str]:
        return [f"colours: {self.mode}"]

    def take_focus(self) -> None:
        self.screen.set_focus(self.heat)

    def on_heat_opened(self, opened: Heat.Opened) -> None:
        self.console.go("node", opened.node)

    def on_heat_moved(self) -> None:
        self._show_cards()

    def on_resize(self) -> None:
        self.call_after_refresh(self._show_cards)  # once the map has its new width

    def action_rack(self) -> None:
        """Open the rack of the selected node."""
        if row := self.picture.nodes.get(self.heat.cursor):
            self.console.command(f"rack {row.rack or 'no rack'}")

    def colour_by(self, mode: str = "") -> None:
        """Switch to a colour mode; "" selects the next one."""
        modes = list(MODES)
        self.mode = mode or modes[(modes.index(self.mode) + 1) % len(modes)]
        self._show()

    def _show(self) -> None:
        rows, cells = self.picture.nodes.values(), colours(self.picture, self.mode)
        self._legend = legend(self.picture, self.mode)
        self._key.redraw()
        if not self._marked:
            self._marked = True
            self.heat.mark({r.name: _MARKS.get(r.state, "S") for r in rows if r.spare or r.state in _MARKS})
        if self._placed and rows:
            self.heat.colour(cells)
        else:
            self._placed = True
            self.heat.place(groups(rows), max([1, *(row.gpus for row in rows)]), cells)
        self._show_cards()

    def _show_cards(self) -> None:
        free_lines = self.size.height - self.heat.lines_used - 3  # the legend and the margin
        self._cards.display = free_lines >= _CARDS_MIN_LINES and bool(self.picture.nodes)
        if self._cards.display:
            self._cards.styles.height = free_lines
            self._cards.redraw()

    def _draw_cards(self, width: int, height: int) -> list[Line]:
        """Return the page of cards that has the selected node."""
        nodes, cursor = self.picture.nodes, self.heat.cursor
        if cursor not in nodes:
            return []
        names = [name for group in groups(nodes.values()) for name in group.nodes]
        tall = max(row.gpus for row in nodes.values()) + 3
        columns, lines = max(1, width // _CARD_CELLS), tall if tall <= height else 3
        page, cells = columns * max(1, height // lines), width // columns
        at = names.index(cursor)
        cards = [card(nodes[name], cells - 3, lines) for name in names[at // page * page :][:page]]
        drawn = tiled(cards, columns, cells, at % page)
        return in_ascii(drawn) if self.ascii else drawn
