"""The SQL editor, with the views and their columns beside it."""

import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from rich.text import Text
from textual.actions import SkipAction
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical
from textual.widget import Widget
from textual.widgets import TextArea

from gridctl.tui.views.history.controls import Picker
from gridctl.tui.views.history.lines import TextPane
from gridctl.tui.views.history.result import ROWS_MAX
from gridctl.tui.views.history.rows import RowsView, select
from gridctl.tui.views.history.task import Task
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table

_KEYWORDS = "select from where group order having limit join using distinct count desc".split()
_KEYWORDS += "and or not in is on as by all".split()
_KEYWORDS += "with case when then else end null left union over like between filter asc".split()
_TOKEN = re.compile(
    rf"(?P<comment>--.*)|(?P<literal>'[^']*'?|\b[0-9][0-9.]*)|(?P<keyword>\b(?:{'|'.join(_KEYWORDS)})\b)",
    re.IGNORECASE,
)

if TYPE_CHECKING:
    from gridctl.history.query.schema import ViewColumn

EXAMPLE = "SELECT kind, count(*) AS incidents\nFROM incidents\nGROUP BY kind ORDER BY incidents DESC;"


def completion(before: str, sql: str, views: Mapping[str, Sequence[str]]) -> str:
    """Return the rest of the word that ends `before`. Columns of the views that `sql` names come first."""
    *earlier, typed = re.split(r"\W+", before[-200:])
    named = set(re.findall(r"\w+", sql.lower()))
    words = [*views]
    if not earlier or earlier[-1].lower() not in ("from", "join"):
        columns = [column for view in [v for v in views if v in named] or views for column in views[view]]
        words = [*columns, *_KEYWORDS, *map(str.upper, _KEYWORDS), *views]
    if not typed or typed in words or before.count("'") % 2:
        return ""
    return next((word[len(typed) :] for word in words if word.startswith(typed)), "")


class Editor(TextArea):
    """Enter after a final semicolon calls `run`."""

    DEFAULT_CSS = """
    Editor { background: $background; scrollbar-size-vertical: 1; }
    Editor > .editor--keyword { color: $accent; text-style: bold; }
    Editor > .editor--literal { color: $good; }
    Editor > .editor--comment { color: $dim; }
    Editor .text-area--suggestion { color: $dim; text-style: underline; }
    """
    COMPONENT_CLASSES: ClassVar[set[str]] = {f"editor--{kind}" for kind in _TOKEN.groupindex}
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("tab", "complete", "Complete the name"),
        Binding("enter", "submit", "After a semicolon, run the query"),
    ]

    def __init__(self, text: str, run: Callable[[], None]) -> None:
        self.views: dict[str, list[str]] = {}  #: their columns
        self._run_query = run
        super().__init__(text, show_line_numbers=True, compact=True, highlight_cursor_line=False)
        self.cursor_blink = False

    def get_line(self, line_index: int) -> Text:
        line = super().get_line(line_index)
        line.plain = "".join(c if c.isprintable() or c == "\t" else "?" for c in line.plain)
        for token in _TOKEN.finditer(line.plain):
            line.stylize(self.get_component_rich_style(f"editor--{token.lastgroup}"), *token.span())
        return line

    def update_suggestion(self) -> None:
        row, column = self.cursor_location
        in_word = re.match(r"\w", self.document.get_line(row)[column:])
        before = self.get_text_range((0, 0), (row, column))
        self.suggestion = "" if in_word or self.selected_text else completion(before, self.text, self.views)

    def on_text_area_selection_changed(self) -> None:
        self.update_suggestion()

    def action_complete(self) -> None:
        """Accept the suggestion; without one, Tab leaves the editor."""
        self.update_suggestion()
        if not self.suggestion:
            raise SkipAction
        self.insert(self.suggestion)

    def action_submit(self) -> None:
        """Run a finished statement, or else begin a line."""
        if not (self.cursor_at_end_of_text and self.text.rstrip().endswith(";")):
            raise SkipAction
        self._run_query()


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
