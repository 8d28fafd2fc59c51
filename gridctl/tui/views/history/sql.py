"""The SQL editor, with the views and their columns beside it."""

import shlex
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical
from textual.widget import Widget

from gridctl.tui.views.history.controls import Picker
from gridctl.tui.views.history.editor import Editor
from gridctl.tui.views.history.lines import TextPane
from gridctl.tui.views.history.result import ROWS_MAX
from gridctl.tui.views.history.rows import RowsView, select
from gridctl.tui.views.history.task import Task
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table

if TYPE_CHECKING:
    from gridctl.history.query.schema import ViewColumn

EXAMPLE = "SELECT kind, count(*) AS incidents\nFROM incidents\nGROUP BY kind ORDER BY incidents DESC;"


class _Entry(NamedTuple):
    view: str
    column: str  #: "" for the view itself
    type: str
    meaning: str


class SqlView(RowsView):
    """Runs one SELECT. `:sql` starts in the editor; the history's tabs do not, or `)` would be typed."""

    name = "sql"
    DEFAULT_CSS = """
    SqlView .side { width: 24; }
    SqlView.wide .side { width: 46; }
    SqlView .meaning { height: 6; }
    SqlView .editor { height: 2fr; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("E", "edit", "Edit the query", id="sql.edit"),
        Binding("ctrl+n", "new", "Start a new query", id="sql.new"),
        Binding("f8,ctrl+up", "recall", "Recall an earlier query", id="sql.recall"),
    ]
    hints = {
        **RowsView.hints,
        "sql.edit": "edit",
        "history.run": "run",
        "sql.new": "new",
        "history.export": "export",
        "history.panel": "panel",
        "history.zoom": "zoom",
        "sql.recall": "earlier",
    }
    none = "No rows."

    def __init__(self) -> None:
        super().__init__()
        self.editor, self.meaning = Editor(EXAMPLE, self.action_run), TextPane()
        self._editor_panel = Panel("Query", self.editor, classes="editor aside")
        columns: list[Column[_Entry]] = [
            Column(
                "name",
                "name",
                self._label,
                column_width=16,
                share=1,
                pinned=True,
                tone=lambda e: "" if e.column else "accent",
            ),
            Column("type", "type", lambda entry: entry.type, column_width=10, tone=lambda _: "dim"),
        ]
        self.catalog = Picker(columns, lambda entry: f"{entry.view}.{entry.column}", self._pick)
        self.stops = [self.catalog, self.editor, *self.stops]
        self._listing = Task(self, self.meaning.say)
        self.tasks.append(self._listing)
        self._unfolded: set[str] = set()
        self._earlier: list[str] = []
        self._about = self._ran = ""

    def body(self) -> ComposeResult:
        with Horizontal():
            with Vertical(classes="side aside"):
                yield Panel("Views", self.catalog)
                yield Panel("Meaning", self.meaning, classes="meaning")
            yield Vertical(self._editor_panel, *self.answer_panels())

    def on_mount(self) -> None:
        self.editor.select_all()  # typing replaces the example
        self.panel.label("Result")
        self.announce(
            "Ctrl-R runs the query, as does Enter after a semicolon."
            f" Up to {ROWS_MAX:,} rows are shown; an export has all."
        )

    def cli_command(self) -> str:
        return shlex.join(["gridctl", "sql", self._ran or "--schema"])

    def file_stem(self) -> str:
        return "query"

    def asked_for(self) -> None:
        self._at = self.editor

    def open(self, about: str) -> None:
        if not self.catalog.rows and not self._listing.running:
            self.meaning.say("Reading the views ...")
            self._listing.start(lambda call: call("queries.schema"), self._list)
        if about not in ("", self._about):
            self._load(about)
            self.reload()
        self._about = about

    def reload(self) -> None:
        sql = self._ran = (self.editor.selected_text or self.editor.text).strip()
        self._remember()
        self.fetch("Result", lambda call: select(call, sql), self.show)
        self.enter(self.table)

    def enter(self, widget: Widget) -> None:
        super().enter(widget)
        self._editor_panel.label("Query", "Tab completes, Esc leaves" if widget is self.editor else "")

    def back(self) -> bool:
        if self.screen.focused is self.editor and not self.asking.running:
            self.enter(self.table)
            return True
        return super().back()

    def action_edit(self) -> None:
        """Focus the editor."""
        self.enter(self.editor)

    def action_new(self) -> None:
        """Empty the editor. Its text can be recalled."""
        self._load("")
        self.action_edit()

    def action_recall(self) -> None:
        """Load the query before this one."""
        self._remember()
        if earlier := self._earlier:
            self._load(earlier[earlier.index(self.editor.text) - 1 if self.editor.text in earlier else -1])

    def _remember(self) -> None:
        if self.editor.text.strip() and self.editor.text not in self._earlier:
            self._earlier.append(self.editor.text)

    def _load(self, sql: str) -> None:
        self._remember()
        self.editor.load_text(sql)
        self.editor.move_cursor(self.editor.document.end)

    # The views and their columns

    def _list(self, schema: "list[ViewColumn]") -> None:
        entries = []
        for found in schema:
            if found.view not in self.editor.views:
                entries.append(_Entry(found.view, "", "view", found.rows))
            self.editor.views.setdefault(found.view, []).append(found.column)
            entries.append(_Entry(found.view, found.column, found.type.lower(), found.meaning))
        self.catalog.keep = self._is_listed
        self.catalog.show(entries)

    def _is_listed(self, entry: _Entry) -> bool:
        return not entry.column or entry.view in self._unfolded

    def _label(self, entry: _Entry) -> str:
        return f"   {entry.column}" if entry.column else f"{'+-'[entry.view in self._unfolded]} {entry.view}"

    def _pick(self, entry: _Entry) -> None:
        if entry.column:
            self.editor.insert(entry.column)
            self.action_edit()
        else:
            self._unfolded ^= {entry.view}
            self.catalog.keep = self._is_listed
            self.catalog.resized()  # repaints the sign

    def on_table_moved(self, moved: Table.Moved) -> None:
        if moved.table is self.catalog and (entry := self.catalog.current):
            self.meaning.say(f"{entry.column or entry.view} ({entry.type}): {entry.meaning}", "")
