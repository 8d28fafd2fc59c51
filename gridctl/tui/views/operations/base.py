"""A fetched list with the selected row in full, its actions, and its neighbouring lists."""

from collections.abc import Callable
from operator import attrgetter
from typing import Any, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import Static

from gridctl.common.visible import visible
from gridctl.tui.views.base import Subject
from gridctl.tui.views.fetched import FetchedView
from gridctl.tui.widgets.table import Column, Table


def column(key: str, width: int, value: Callable[[Any], Any] | None = None, **more: Any) -> Column[Any]:
    """Return a column that is headed by its key; by default it shows that attribute."""
    more.setdefault("text", lambda found: "-" if found in ("", None) else str(found))
    return Column(key, key.upper().replace("_", " "), value or attrgetter(key), column_width=width, **more)


class DetailedList(FetchedView):
    """Its rows are subjects of `kind`. Tab goes round `neighbours`."""

    DEFAULT_CSS = """
    DetailedList > Table { height: 1fr; }
    DetailedList > Static { height: auto; padding: 0 1; }
    DetailedList > .warnings { max-height: 4; color: $warn; text-style: bold; }
    DetailedList > .details { max-height: 50%; border-top: solid $dim 60%; }
    DetailedList > .keys { color: $accent; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("tab", "neighbour", "next related list", id="list.neighbour"),
        Binding("R", "reload", "fetch again", id="list.reload"),
    ]
    hints = {
        "view.help": "help",
        "console.acts": "act",
        "list.neighbour": "next list",
        "console.filter": "filter",
        "list.reload": "reload",
    }
    kind = ""
    neighbours: tuple[str, ...]

    def __init__(self) -> None:
        super().__init__()
        self._texts = [Static(markup=False, classes=name) for name in ("warnings", "details", "keys")]

    def compose(self) -> ComposeResult:
        yield self.table
        yield from self._texts

    def subject(self) -> Subject | None:
        return Subject(self.kind, self.table.cursor) if self.kind and self.table.cursor else None

    def warnings(self, answer: Any) -> list[str]:
        """Return what an answer says besides its rows."""
        return []

    def action_neighbour(self) -> None:
        """Open the next related list."""
        self.console.go(self.neighbours[(self.neighbours.index(self.name) + 1) % len(self.neighbours)])

    def action_reload(self) -> None:
        """Fetch now."""
        self.reload()

    def on_table_moved(self, _: Table.Moved) -> None:
        self._describe()

    def _show(self) -> None:
        super()._show()
        self._describe()

    def _describe(self) -> None:
        warnings = [] if self.answer is None else self.warnings(self.answer)
        stale = [f"STALE: {self.error}"] if self.error and self.answer is not None else []
        row = self.row()
        cells = [] if row is None else [(c.heading.lower(), c.text(c.value(row))) for c in self.shown]
        actions = [
            f"{keys[-1]} {text.partition(':')[0]}" for keys, text, why in self.console.offers(self) if not why
        ]
        lists = "  ".join(f"[{name}]" if name == self.name else name for name in self.neighbours)
        parts = (
            stale + warnings,
            [f"{label:<12} {text}" for label, text in cells if text not in ("-", "?")],
            ([f"a, then: {', '.join(actions)}"] if actions else []) + [f"Tab: {lists}"],
        )
        for widget, lines in zip(self._texts, parts, strict=True):
            widget.update("\n".join(map(visible, lines)))
            widget.display = bool(lines)
