"""The SQL editor's text area: highlighting, and completion of the views' names."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import ClassVar

from rich.text import Text
from textual.actions import SkipAction
from textual.binding import Binding, BindingType
from textual.widgets import TextArea

_KEYWORDS = "select from where group order having limit join using distinct count desc".split()
_KEYWORDS += "and or not in is on as by all".split()
_KEYWORDS += "with case when then else end null left union over like between filter asc".split()
_TOKEN = re.compile(
    rf"(?P<comment>--.*)|(?P<literal>'[^']*'?|\b[0-9][0-9.]*)|(?P<keyword>\b(?:{'|'.join(_KEYWORDS)})\b)",
    re.IGNORECASE,
)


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
