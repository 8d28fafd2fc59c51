"""The overview's keys and mouse."""

from typing import ClassVar

from textual.binding import Binding, BindingType
from textual.events import Click

from gridctl.tui.views.base import Subject, View
from gridctl.tui.views.overview.dashboard import PANELS, Dashboard


class OverviewView(Dashboard, can_focus=True):
    """Keeps the focus itself; its keys go to the active panel."""

    name = "overview"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("tab,l,right", "panel(1)", "next panel", id="overview.next"),
        Binding("shift+tab,h,left", "panel(-1)", "previous panel", id="overview.before"),
        Binding("j,down", "move(1)", "down", id="overview.down"),
        Binding("k,up", "move(-1)", "up", id="overview.up"),
        Binding("enter", "open", "open", id="overview.open"),
        Binding("r", "rack", "open the node's rack", id="overview.rack"),
    ]
    hints = {**View.hints, "overview.next": "panel", "overview.open": "open", "console.acts": "act"}

    def cli_command(self) -> str:
        return "gridctl " + self._active.replace("maintenance", "maintain list").replace("attention", "nodes")

    def subject(self) -> Subject | None:
        return self._cursors.get(self._active)

    def subjects(self) -> list[Subject]:
        racks = (rack for rack in self._racks if Subject("rack", rack.title) == self.subject())
        return [Subject("node", name) for rack in racks for name in rack.nodes] or super().subjects()

    def action_panel(self, by: int) -> None:
        """Activate the next or previous panel."""
        names = [name for name in PANELS if self._panels[name].display]
        self._activate(names[(names.index(self._active) + by) % len(names)])

    def on_click(self, click: Click) -> None:
        """Select what is under the pointer; a double click opens it."""
        for name in PANELS:
            if self._panels[name].region.contains(*click.screen_offset):
                x, y = click.screen_offset - self._sheets[name].region.offset
                for region, subject in self._places.get(name, ()):
                    if region.contains(x, y):
                        self._cursors[name] = subject
                self._activate(name)
                if click.chain > 1:
                    self.action_open()
                return

    def _activate(self, name: str) -> None:
        self._active = name
        self._show()
        self.console.show_footer()

    def action_move(self, by: int) -> None:
        """Move the active panel's cursor."""
        if subject := self.subject():
            listed = self._listed[self._active]
            self._cursors[self._active] = listed[(listed.index(subject) + by) % len(listed)]
            self._show()

    def action_open(self) -> None:
        """Open the selected item, or else the panel's own view."""
        subject = self.subject()
        if subject and (view := subject.kind.replace("maintenance", "window")) in self.console.views:
            self.console.go(view, subject.name)
        else:
            self.console.go(self._active.replace("attention", "nodes"))

    def action_rack(self) -> None:
        """Open the rack of the selected node."""
        if (subject := self.subject()) and subject.kind == "node" and subject.name in self.picture.nodes:
            self.console.command(f"rack {self.picture.nodes[subject.name].rack or 'no rack'}")
