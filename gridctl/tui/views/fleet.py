"""The fleet view: a heat map of racks, nodes and GPUs."""

from textual.app import ComposeResult

from gridctl.tui.views.base import Change, Subject, View
from gridctl.tui.views.fleet_colours import MODES, colours, groups, legend
from gridctl.tui.views.lists import NodesView
from gridctl.tui.widgets.heatmap import Heat


class FleetView(View):
    """The heat map, coloured by one of `MODES`."""

    BLANK = True  # the heat map covers it
    name = "fleet"
    hints = {**View.hints, "console.acts": "act", "heat.open": "open", "console.mode": "colours"}

    def __init__(self) -> None:
        super().__init__(id=self.name)
        self.mode = "verdict"
        self.heat = Heat()
        self._legend = ""
        self._placed = False  # the heat map's layout is up to date

    def compose(self) -> ComposeResult:
        yield self.heat

    def cli_command(self) -> str:
        return "gridctl fleet"

    def subject(self) -> Subject | None:
        return Subject("node", self.heat.cursor) if self.heat.cursor else None

    def apply_change(self, change: Change) -> None:
        if change.touches("rack", "gpus"):
            self._placed = False
        if self.is_current and (change.nodes != set() or change.now.jobs is not change.before.jobs):
            self._show()

    def open(self, about: str) -> None:
        self._show()

    def draw_ascii(self, only: bool) -> None:
        self.heat.ascii = only

    def empty_text(self) -> str:
        return "" if self.picture.nodes else NodesView.none

    def notes(self) -> list[str]:
        return [f"colours: {self.mode}, {self._legend}"]

    def take_focus(self) -> None:
        self.screen.set_focus(self.heat)

    def on_heat_opened(self, opened: Heat.Opened) -> None:
        self.console.go("node", opened.node)

    def colour_by(self, mode: str = "") -> None:
        """Switch to a colour mode; "" selects the next one."""
        modes = list(MODES)
        self.mode = mode or modes[(modes.index(self.mode) + 1) % len(modes)]
        self._show()

    def _show(self) -> None:
        rows, cells = self.picture.nodes.values(), colours(self.picture, self.mode)
        self._legend = legend(self.picture, self.mode)
        if self._placed and rows:
            self.heat.colour(cells)
        else:
            self._placed = True
            self.heat.place(groups(rows), max([1, *(row.gpus for row in rows)]), cells)
