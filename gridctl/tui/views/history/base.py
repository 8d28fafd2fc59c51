"""What the history's views share: their tabs, filters, a cancellable query and the export."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import ClassVar, TypeVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.content import Content
from textual.keys import format_key
from textual.widget import Widget
from textual.widgets import Static

from gridctl.common.visible import visible
from gridctl.control.hosted.caller import Caller
from gridctl.errors import UsageError
from gridctl.tui.views.base import Subject, View
from gridctl.tui.views.history import export
from gridctl.tui.views.history.controls import Field, Filters
from gridctl.tui.views.history.task import Task
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Table

T = TypeVar("T")

TABS = {
    "history": "Questions",
    "sql": "SQL",
    "closed": "Closed incidents",
    "review": "Weekly review",
    "audit": "Audit",
}
PERIOD = {"since": ("7d", "ever"), "until": ("", "now")}
_WIDE_CELLS = 130


class HistoryView(View):
    """Subclasses compose `body`, and start their query in `reload`."""

    DEFAULT_CSS = """
    HistoryView .tabs { height: 1; text-wrap: nowrap; }
    HistoryView Panel:focus-within { border: round $accent; border-title-style: bold reverse; }
    HistoryView .notice { height: auto; max-height: 100%; padding: 0 1; }
    HistoryView .export { height: 3; dock: bottom; display: none; border-subtitle-color: $warn; }
    HistoryView.zoomed .aside { display: none !important; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("right_parenthesis", "tab(1)", "Next tab", id="history.next"),
        Binding("left_parenthesis", "tab(-1)", "Previous tab", id="history.before"),
        Binding("tab", "panel(1)", "Next panel or field", id="history.panel"),
        Binding("shift+tab", "panel(-1)", "Previous panel or field", id="history.panel_before"),
        Binding("f", "filters", "Edit the filters", id="history.filters"),
        Binding("ctrl+r,r,f5", "run", "Run the query", id="history.run"),
        Binding("x", "export", "Export to a file", id="history.export"),
        Binding("z", "zoom", "Give the answer the whole screen", id="history.zoom"),
        Binding("R", "replay", "Replay the incident", id="history.replay"),
    ]
    options: ClassVar[Mapping[str, tuple[str, str]]] = {}  #: see `Filters`
    suffixes: ClassVar[tuple[str, ...]] = ()  #: of an export; the first is suggested
    tabs: ClassVar[Mapping[str, str]] = TABS  #: the views beside it, with their labels
    tab = ""  #: the one of `tabs` that it belongs to, if not its own

    def __init__(self, answer: Widget) -> None:
        super().__init__(id=self.name)
        self.asking, self.exporting = Task(self, self.failed), Task(self, self._show_message)
        self.tasks = [self.asking, self.exporting]
        self.filters = Filters(self.options, self.action_run)
        self.notice = Static("", markup=False, classes="notice")
        self.answer, self.panel = answer, Panel("", self.notice, answer, classes="answer")
        self.heading = ""
        self.stops: list[Widget] = [answer]  #: of the Tab key, before the filters
        self._at: Widget | None = None
        self._file = Field("", "", self._export)
        self._prompt = Panel("", self._file, classes="export")

    def body(self) -> ComposeResult:
        """Yield the panels."""
        raise NotImplementedError

    def reload(self) -> None:
        """Ask again."""
        raise NotImplementedError

    def clear(self) -> None:
        """Remove the answer, which must not be taken for that of the next query."""
        raise NotImplementedError

    def exported(self) -> tuple[str, export.Writer] | None:
        """Return a file name without its ending, and what writes the answer; None without an answer."""
        raise NotImplementedError

    def incident(self) -> str:
        """Return the incident that is shown or under the cursor, or ""."""
        return ""

    @property
    def replayable(self) -> bool:
        return False

    def subject(self) -> Subject | None:
        return Subject("incident", name) if (name := self.incident()) else None

    def compose(self) -> ComposeResult:
        keys = self.console.preferences.keys
        before, after = (
            format_key(keys.get(f"history.{to}", key)) for to, key in (("before", "("), ("next", ")"))
        )
        tabs = [
            (f" {text} ", "bold reverse $accent" if name == (self.tab or self.name) else "")
            for name, text in self.tabs.items()
        ]
        yield Static(Content.assemble(" ", *tabs, (f"  {before} {after} switch", "$dim")), classes="tabs")
        yield from self.body()
        yield self._prompt

    def on_mount(self) -> None:
        self.set_interval(1.0, self._show_progress)

    def on_unmount(self) -> None:
        for task in self.tasks:
            task.cancel()
        self.exporting.wait()

    def on_resize(self) -> None:
        self.set_class(self.app.size.width >= _WIDE_CELLS, "wide")

    def draw_ascii(self, only: bool) -> None:
        for table in self.query(Table):
            table.ascii = only

    # The query

    def fetch(self, heading: str, work: Callable[[Caller], T], then: Callable[[T], None]) -> None:
        """Replace the answer by that of `work`, which runs in a thread."""

        def answered(value: T) -> None:
            self.announce("\n".join(f"WARNING: {text}" for text in self.asking.warnings), "warn")
            then(value)
            self.console.show_footer()

        self.heading = heading
        self.clear()
        self.panel.label(heading)
        self.asking.start(work, answered)
        self._show_progress()
        self.console.show_footer()

    def announce(self, text: str, tone: str = "dim") -> None:
        """Show a text above the answer."""
        self.notice.display = bool(text)
        self.notice.update(Content.styled("\n".join(map(visible, text[:4000].split("\n"))), f"${tone}"))

    def failed(self, text: str) -> None:
        """Show why there is no answer."""
        self.panel.label(self.heading, "failed")
        self.announce(text, "bad")

    def _show_progress(self) -> None:
        if self.asking.running:
            self.announce(f"Running for {self.asking.elapsed_s:.0f} s. Esc cancels.")

    def _show_message(self, text: str) -> None:
        self.console.say(text)

    def action_run(self) -> None:
        """Run the query with the filters as they are typed."""
        self._show_message("")
        self.reload()
        if isinstance(self.screen.focused, Field):
            self.take_focus()

    def back(self) -> bool:
        if isinstance(self.screen.focused, Field):
            self.enter(self._at or self.stops[0])
        elif self.exporting.cancel():
            self._show_message("export cancelled")
        elif self.asking.cancel():
            self.announce("Cancelled. Ctrl-R runs it again.", "warn")
        elif self.has_class("zoomed"):
            self.action_zoom()
        else:
            return False
        return True

    # Moving about

    def take_focus(self) -> None:
        self.enter(self._at or self.stops[0])

    def enter(self, widget: Widget) -> None:
        """Move the focus."""
        self._prompt.display = widget is self._file
        if widget not in (self.answer, self._file):
            self.remove_class("zoomed")
        if isinstance(widget, Field):
            widget.select_all()
        else:
            self._at = widget
            self.filters.revert()
        self.screen.set_focus(widget, scroll_visible=False)

    def action_panel(self, by: int) -> None:
        """Focus the next or previous panel or field."""
        stops, focused = [*self.stops, *self.filters.fields.values()], self.screen.focused
        self.enter(stops[(stops.index(focused) + by) % len(stops) if focused in stops else 0])

    def action_tab(self, by: int) -> None:
        """Open the next or previous of `tabs`."""
        names = list(self.tabs)
        self.console.go(names[(names.index(self.tab or self.name) + by) % len(names)])

    def action_filters(self) -> None:
        """Focus the first filter."""
        if self.options:
            self.enter(next(iter(self.filters.fields.values())))
        else:
            self._show_message("this view has no filters")

    def action_zoom(self) -> None:
        """Hide or show the other panels."""
        self.enter(self.answer)
        self.toggle_class("zoomed")

    def action_replay(self) -> None:
        """Replay the incident."""
        if name := self.incident():
            self.console.replay(name)
        else:
            self._show_message("nothing to replay: choose a row with an incident")

    # Export

    def action_export(self) -> None:
        """Ask for the file's name."""
        if self.exporting.running:
            self._show_message("an export is running: wait, or cancel it with Esc")
        elif found := self.exported():
            self._file.value = export.free_name(found[0], self.suffixes[0])
            self._ask_name("")
        else:
            self._show_message("there is no answer to export yet")

    def _ask_name(self, problem: str) -> None:
        self._prompt.label(f"Export the whole answer to a new file ({' or '.join(self.suffixes)})", problem)
        self.enter(self._file)

    def _export(self) -> None:
        try:
            out = export.target(self._file.value, self.suffixes)
        except UsageError as error:
            self._ask_name(str(error))
            return
        self.take_focus()
        if found := self.exported():
            self._show_message(f"exporting to {out}; Esc cancels")
            self.exporting.start(partial(export.create, out, found[1]), self._show_message)
