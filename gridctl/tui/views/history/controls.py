"""The history's lists and text fields. Enter calls back at once, so that the next key finds its effect."""

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

from textual.containers import Horizontal
from textual.widgets import Input, Static

from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table

T = TypeVar("T")


class Picker(Table[T]):
    """A table that passes the chosen row to `picked`."""

    def __init__(
        self, columns: Sequence[Column[T]], key: Callable[[T], str], picked: Callable[[T], None]
    ) -> None:
        super().__init__(columns, key)
        self._picked = picked

    @property
    def current(self) -> T | None:
        """Return the row under the cursor."""
        return self.row(self.cursor)

    def action_open(self) -> None:
        if self.current is not None:
            self._picked(self.current)

    def replace(self, columns: Sequence[Column[T]], rows: Sequence[T]) -> None:
        """Start anew with other columns and rows."""
        self.unmark()
        self.frozen = False
        self.show([])
        self.keep = None
        self.sort_by("")
        self.columns = tuple(columns)
        self._by_key = {column.key: column for column in columns}
        self.columns_shown = None
        self.show(rows)


class Field(Input):
    """One line of text. Typing replaces what it held when it was entered."""

    def __init__(self, value: str, example: str, submitted: Callable[[], None]) -> None:
        super().__init__(value, placeholder=example, compact=True, select_on_focus=False)
        self.cursor_blink = False
        self._submitted = submitted

    async def action_submit(self) -> None:
        self._submitted()


class Filters(Panel):
    """Fields named as the command's options, each given as its default and an example."""

    DEFAULT_CSS = """
    Filters { height: 3; }
    Filters Static { width: auto; padding: 0 1; color: $dim; }
    Filters Field { width: 2fr; }
    Filters Field.where { width: 4fr; }
    """

    def __init__(self, options: Mapping[str, tuple[str, str]], submitted: Callable[[], None]) -> None:
        self.fields = {name: Field(*texts, submitted).add_class(name) for name, texts in options.items()}
        parts = (part for name, field in self.fields.items() for part in (Static(name), field))
        super().__init__("Filters", Horizontal(*parts), classes="aside")
        self.applied: dict[str, str] = {}
        self.apply()

    def apply(self) -> dict[str, str]:
        """Return what the fields hold, as the values of the next answer."""
        self.applied = {name: field.value.strip() for name, field in self.fields.items()}
        return self.applied

    def revert(self) -> None:
        """Drop the edits, so that the fields describe the answer that is shown."""
        for name, field in self.fields.items():
            field.value = self.applied[name]

    @property
    def arguments(self) -> list[str]:
        """Return the applied values as a command's arguments."""
        return [word for name, value in self.applied.items() if value for word in (f"--{name}", value)]
