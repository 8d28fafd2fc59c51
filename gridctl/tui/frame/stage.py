"""The area between tabs and footer, which shows one view at a time."""

from textual.app import ComposeResult
from textual.containers import Container
from textual.widgets import Static

from gridctl.tui.frame.footer import TALL_LINES
from gridctl.tui.settings.keys import bindings
from gridctl.tui.views.base import View
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.text import short

_LABEL_CELLS = 60


class Stage(Container):
    """Holds the views that have been opened. One that has no panels of its own is put in a frame."""

    BLANK = True  # the view covers it
    DEFAULT_CSS = """
    Stage { layers: default above; }
    Stage > Panel.bare, .tiny Stage > Panel { border: none; }
    #nothing { display: none; height: auto; padding: 1 2; }
    #nothing.inside { layer: above; width: 80%; offset: 10vw 3; padding: 0; text-align: center; }
    """

    def __init__(self) -> None:
        super().__init__()
        self._frames: dict[View, Panel] = {}
        self._notice = Static("", id="nothing", markup=False)
        self.keys: dict[str, str] = {}  #: of the views and their widgets, by binding id

    def compose(self) -> ComposeResult:
        yield self._notice

    @property
    def views(self) -> list[View]:
        """Return the views that are mounted."""
        return list(self._frames)

    async def add(self, view: View) -> None:
        """Mount a view, hidden."""
        frame = Panel("", view)
        frame.display = False
        await self.mount(frame)
        frame.set_class(not view.framed or bool(view.query(Panel)), "bare")
        self._frames[view] = frame
        found = bindings(map(type, view.walk_children(with_self=True)))
        self.keys |= {name: binding.key for name, binding in found.items()}

    def switch_to(self, view: View) -> None:
        """Show this view instead of the visible one."""
        for other, frame in self._frames.items():
            frame.display = other is view

    def describe(self, view: View, about: str, notice: str) -> None:
        """Label the view's frame, and show the `notice` of why it is empty."""
        frame = self._frames[view]
        if framed := not frame.has_class("bare"):
            # A low screen's footer seldom has room for the command.
            command = view.cli_label() if self.app.size.height < TALL_LINES else ""
            frame.label(
                short(f"{view.name.capitalize()} {about}", _LABEL_CELLS), short(command, _LABEL_CELLS)
            )
        if notice != self._notice.content:
            self._notice.update(notice)
        self._notice.set_class(framed, "inside")
        self._notice.display = bool(notice)
