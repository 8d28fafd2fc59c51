"""A table of a fleet: ten thousand rows, of which only those in sight that changed are painted again.

Needs these theme variables (colours), which the app gives in `get_theme_variable_defaults`: $good, $warn,
$bad, $blind, $dim. Everything else ($accent, $foreground, $background, $panel) is Textual's own.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Generic, TypeVar

from rich.segment import Segment
from rich.style import Style
from textual import events
from textual.binding import Binding, BindingType
from textual.message import Message
from textual.reactive import var

from gridctl.tui.widgets.scroll import Sheet, exactly
from gridctl.tui.widgets.sorting import Order
from gridctl.tui.widgets.text import fitted

T = TypeVar("T")

OVERLAYS = ("cursor", "marked", "stale")
TONES = ("", "good", "warn", "bad", "blind", "dim", "accent")

GUTTER = 2  #: cells before a row: cursor, mark
TRAIL = 2  #: cells after it: a space; stale or gone
_CELLS_MAX = 8192  #: so many painted cells are kept


def shown_value(value: Any) -> str:
    """How a column shows a value unless it says otherwise; unknown is "-"."""
    return "-" if value is None else str(value)


@dataclass(frozen=True)
class Column(Generic[T]):
    """What a table shows of a row. `value` is for sorting, `text` is what it looks like."""

    key: str
    heading: str
    value: Callable[[T], Any]
    text: Callable[[Any], str] = shown_value
    room: int = 8  #: cells; with a `share`, at least as many
    share: int = 0  #: of the cells that are left, in proportion to other columns' shares
    right: bool = False  #: numbers end at the right
    wide: bool = False  #: shown only in wide mode
    pinned: bool = False  #: stays when the columns move to the side
    figure: bool = False  #: may differ between two rows that are alike but for their figures
    tone: Callable[[T], str] | None = None  #: one of `TONES`


class Table(Sheet, Generic[T], inherit_bindings=False):
    """Rows under a heading, with a cursor, marks, a sort order and a filter.

    While rows are marked, or `frozen` is set, no row moves: new ones come at the end and those that are gone
    stay, with an "x", until the marks are lifted. A row is known by `key`; its cursor and mark follow it.
    """

    DEFAULT_CSS = """
    Table > .table--heading { color: $foreground; background: $panel; text-style: bold; }
    Table > .table--good { color: $good; }
    Table > .table--warn { color: $warn; }
    Table > .table--bad { color: $bad; text-style: bold; }
    Table > .table--blind { color: $blind; text-style: bold; }
    Table > .table--dim { color: $dim; }
    Table > .table--accent { color: $accent; }
    Table > .table--cursor { text-style: reverse; }
    Table > .table--marked { text-style: bold; }
    Table > .table--stale { text-style: dim; }
    """
    COMPONENT_CLASSES: ClassVar[set[str]] = {
        "table--heading",
        *(f"table--{name}" for name in (*TONES, *OVERLAYS) if name),
    }
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("j,down", "by(1)", "Down", show=False, id="table.down"),
        Binding("k,up", "by(-1)", "Up", show=False, id="table.up"),
        Binding("g,home", "to(0)", "First", show=False, id="table.first"),
        Binding("G,end", "to(-1)", "Last", show=False, id="table.last"),
        Binding("pagedown", "page(1)", "Page down", show=False, id="table.page_down"),
        Binding("pageup", "page(-1)", "Page up", show=False, id="table.page_up"),
        Binding("h,left", "columns(-1)", "Columns left", show=False, id="table.left"),
        Binding("l,right", "columns(1)", "Columns right", show=False, id="table.right"),
        Binding("enter", "open", "Open", id="table.open"),
        Binding("space", "mark", "Mark", id="table.mark"),
        Binding("ctrl+@,ctrl+space", "mark_range", "Mark to here", show=False, id="table.mark_range"),
    ]

    class Told(Message):
        """Something happened at the row `key`."""

        def __init__(self, table: "Table[Any]", key: str) -> None:
            super().__init__()
            self.table = table
            self.key = key

        @property
        def control(self) -> "Table[Any]":
            return self.table

    class Moved(Told):
        """The cursor is at another row; key "" is none."""

    class Opened(Told):
        """Enter was pressed on the row, which may be one that is gone."""

    class Marked(Told):
        """`marked` changed."""

    frozen: var[bool] = var(False)  #: no row moves
    wide: var[bool] = var(False)
    ascii: var[bool] = var(False)  #: no glyph beyond ASCII of our own
    counts: var[tuple[int, int]] = var((0, 0))  #: rows that are shown, and of how many

    def __init__(
        self,
        columns: Sequence[Column[T]],
        key: Callable[[T], str],
        *,
        stale: Callable[[T], bool] | None = None,
        id: str | None = None,  # noqa: A002 (as every widget calls it)
        classes: str | None = None,
    ) -> None:
        super().__init__(id=id, classes=classes)
        self.columns = tuple(columns)
        self.marked: set[str] = set()
        self.cursor = ""  #: the key of its row
        self.sort_key = ""  #: a column's key; "": as the rows came
        self._by_key = {column.key: column for column in self.columns}
        self._order = Order(key)
        self._stale = stale
        self._columns_shown: tuple[str, ...] | None = None
        self._left = 0  # as many columns are moved out at the left
        self._anchor = ""
        self._layout: tuple[int, list[tuple[Column[T], int]]] = (-1, [])
        self._rows_painted: dict[str, list[Segment]] = {}  # of those that were in sight of late
        self._cells: dict[tuple[int, str, str, tuple[str, ...]], Segment] = {}  # most rows have the same
        self._styles: dict[tuple[str, tuple[str, ...]], Style] = {}

    # Contents

    def show(self, rows: Sequence[T], changed: Iterable[str] | None = None) -> None:
        """New contents. `changed` names the keys of rows that are new or changed; None: all may be."""
        before, was_at = self._window(), self._order.at.get(self.cursor, 0)
        touched = self._order.take(rows, changed, self._held)
        if lost := self.marked - self._order.rows.keys():
            self.marked -= lost
            if not self._held:
                touched |= self._order.settle(held=False)
            self.post_message(self.Marked(self, self.cursor))
        self._arranged(before, was_at, touched)

    @property
    def keep(self) -> Callable[[T], bool] | None:
        """Which rows are shown; None: all. Setting it moves even held rows: the user asked for it."""
        return self._order.keep

    @keep.setter
    def keep(self, keep: Callable[[T], bool] | None) -> None:
        self._order.keep = keep
        self._anew(self._order.choose)

    def sort_by(self, key: str, descending: bool = False) -> None:
        """Sort by the column `key`, "": as the rows come. None is always last. KeyError: no such column."""
        self._order.value = self._by_key[key].value if key else None
        self._order.descending, self.sort_key = descending, key
        self._anew(self._order.sort)

    @property
    def descending(self) -> bool:
        """Whether the greatest comes first."""
        return self._order.descending

    @property
    def columns_shown(self) -> tuple[str, ...] | None:
        """The keys of the columns that were chosen, in that order; None: all, by wide mode."""
        return self._columns_shown

    @columns_shown.setter
    def columns_shown(self, keys: Iterable[str] | None) -> None:
        self._columns_shown = None if keys is None else tuple(keys)
        self._left = 0
        self._restyle()

    def row(self, key: str) -> T | None:
        """The row `key`, None if it is gone."""
        return self._order.rows.get(key)

    @property
    def order(self) -> list[str]:
        """The keys of the rows as they are shown."""
        return list(self._order.keys)

    @property
    def rows(self) -> Collection[T]:
        """All of them, shown or not."""
        return self._order.rows.values()

    def unmark(self) -> None:
        """Lift all marks."""
        if self.marked:
            self.marked.clear()
            self._marks_changed()

    # Order

    @property
    def _held(self) -> bool:
        return self.frozen or bool(self.marked)

    def _anew(self, arrange: Callable[[], None]) -> None:
        before, was_at = self._window(), self._order.at.get(self.cursor, 0)
        arrange()
        self._arranged(before, was_at, set())
        if hidden := self.marked.difference(self._order.keys):  # nothing is done to what one does not see
            self.marked -= hidden
            self._marks_changed(hidden)
        self.refresh()

    def _settle(self, touched: set[str]) -> None:
        before, was_at = self._window(), self._order.at.get(self.cursor, 0)
        self._arranged(before, was_at, touched | self._order.settle(self._held))

    def _arranged(self, before: list[str], was_at: int, touched: set[str]) -> None:
        """The order may be another one now: count, keep the cursor on its row, paint what differs."""
        keys = self._order.keys
        self.counts = (len(keys) - len(self._order.gone), len(self._order.rows))
        self.slide(self.top, len(keys) + 1)
        if self.cursor not in self._order.at and (keys or self.cursor):
            left, self.cursor = self.cursor, keys[min(was_at, len(keys) - 1)] if keys else ""
            touched = touched | {left, self.cursor}
            self.post_message(self.Moved(self, self.cursor))
        self._repaint(before, touched)
        if was_at != self._order.at.get(self.cursor):
            self._into_sight()

    def watch_frozen(self) -> None:
        if not self._held:
            self._settle(set())

    def watch_wide(self) -> None:
        self._left = 0
        self._restyle()

    def watch_ascii(self) -> None:
        self._restyle()

    # Cursor and marks

    def move_to(self, key: str) -> None:
        """The cursor to the row `key`. KeyError: it is not shown."""
        at = self._order.at[key]
        if key == self.cursor:
            return
        self._rows_painted.pop(self.cursor, None)
        self._rows_painted.pop(key, None)
        before, self.cursor = self._order.at.get(self.cursor, at), key
        self._refresh_rows({before, at})
        self._into_sight()
        self.post_message(self.Moved(self, key))

    def _into_sight(self) -> None:
        if self.cursor not in self._order.at or not self.height:
            return
        at, top, body = self._order.at[self.cursor], self.top, max(1, self.height - 1)
        if not top <= at < top + body:
            self.slide(at if at < top else at - body + 1)

    def action_by(self, rows: int) -> None:
        """Move the cursor by so many rows."""
        if self._order.keys:
            at = self._order.at.get(self.cursor, 0) + rows
            self.move_to(self._order.keys[max(0, min(at, len(self._order.keys) - 1))])

    def action_to(self, at: int) -> None:
        """Move the cursor to the first or (-1) last row."""
        if self._order.keys:
            self.move_to(self._order.keys[at])

    def action_page(self, pages: int) -> None:
        """Move the cursor by as many rows as are in sight."""
        self.action_by(pages * max(1, self.height - 2))

    def action_columns(self, by: int) -> None:
        """Move the columns that are not pinned to the side."""
        loose = sum(not column.pinned for column in self._chosen())
        hidden = self._hidden_right(self.room)
        if by < 0 or hidden:
            self._left = max(0, min(self._left + by, loose - 1))
            self._restyle()

    def action_open(self) -> None:
        """Say that the row was opened."""
        if self.cursor:
            self.post_message(self.Opened(self, self.cursor))

    def action_mark(self) -> None:
        """Mark the row at the cursor, or lift its mark."""
        if self.cursor in self._order.rows:
            self.marked ^= {self.cursor}
            self._anchor = self.cursor
            self._marks_changed({self.cursor})

    def action_mark_range(self) -> None:
        """Mark all from the row that was marked last to the cursor."""
        if self.cursor not in self._order.at:
            return
        here = self._order.at[self.cursor]
        first, last = sorted((self._order.at.get(self._anchor, here), here))
        keys = {key for key in self._order.keys[first : last + 1] if key in self._order.rows}
        self.marked |= keys
        self._marks_changed(keys)

    def _marks_changed(self, keys: set[str] | None = None) -> None:
        touched = set(self._order.keys) if keys is None else keys
        if self.marked:
            self._repaint(self._window(), touched)
        else:
            self._settle(touched)
        self.post_message(self.Marked(self, self.cursor))

    def on_click(self, event: events.Click) -> None:
        """The cursor to the row that was clicked."""
        at = self.top + event.y - 1
        if not self.slide_by_bar(event) and event.y > 0 and at < len(self._order.keys):
            self.move_to(self._order.keys[at])

    # Painting

    def notify_style_update(self) -> None:
        """Theme or style changed: nothing that was painted holds."""
        super().notify_style_update()
        self._styles.clear()
        self._restyle()

    def resized(self) -> None:
        """Keep the cursor in sight."""
        self._restyle()
        self._into_sight()

    def _restyle(self) -> None:
        self._layout = (-1, [])
        self._rows_painted.clear()
        self.refresh()

    def _window(self) -> list[str]:
        top = self.top
        return self._order.keys[top : top + max(0, self.height - 1)]

    def _repaint(self, before: list[str], touched: set[str]) -> None:
        """Paint rows in sight that were in other places `before`, and what has changed of those touched."""
        top, now = self.top, self._window()
        before = before + [""] * (len(now) - len(before))
        painted = self._rows_painted
        self._rows_painted = {key: painted[key] for key in now if key in painted and key not in touched}
        other = {
            top + y
            for y, key in enumerate(now)
            if before[y] != key or (key in touched and painted.get(key) != self._painted(key))
        }
        self._refresh_rows(other | set(range(top + len(now), top + len(before))))

    def _refresh_rows(self, rows: set[int]) -> None:
        self.repaint({row + 1 for row in rows})  # below the heading

    def _chosen(self) -> list[Column[T]]:
        if self._columns_shown is None:
            return [column for column in self.columns if self.wide or not column.wide]
        return [self._by_key[key] for key in self._columns_shown if key in self._by_key]

    def _hidden_right(self, width: int) -> bool:
        chosen = self._chosen()
        return bool(chosen) and len(self._laid(width)) + self._left < len(chosen)

    def _laid(self, width: int) -> list[tuple[Column[T], int]]:
        """The columns in sight and their cells, pinned ones first; a first one that does not fit is cut."""
        if self._layout[0] == width:
            return self._layout[1]
        chosen = self._chosen()
        loose = [column for column in chosen if not column.pinned]
        left = width - GUTTER - TRAIL
        laid: list[tuple[Column[T], int]] = []
        for column in [column for column in chosen if column.pinned] + loose[self._left :]:
            room = max(column.room, len(column.heading) if not column.share else 0)
            if room > left and laid:
                break
            laid.append((column, max(0, min(room, left))))
            left -= room + 1
        left, shares = max(0, left + 1), sum(column.share for column, _ in laid)
        for at, (column, room) in enumerate(laid):
            if column.share:
                more = left * column.share // shares
                laid[at], left, shares = (column, room + more), left - more, shares - column.share
        self._layout = (width, laid)
        self._cells.clear()
        return laid

    def _heading(self, width: int) -> str:
        arrow = ("v" if self.descending else "^") if self.ascii else ("▼" if self.descending else "▲")
        cells = []
        for column, room in self._laid(width):
            if column.key == self.sort_key and room > 1:
                word = fitted(column.heading, min(room - 1, len(column.heading)), cut="") + arrow
            else:
                word = column.heading
            cells.append(fitted(word, room, right=column.right, cut=""))
        line = ("< " if self._left else "  ") + " ".join(cells)
        return fitted(line, width - 1, cut="") + (">" if self._hidden_right(width) else " ")

    def _row(self, key: str, width: int) -> list[Segment]:
        """A segment for each cell, not merged: one that is as it was is not sent."""
        row, cells = self._order.row(key), self._cells
        at_cursor, marked, trail = key == self.cursor, key in self.marked, self._trail(key, row)
        over = ("stale",) * (trail != "  ") + ("marked",) * marked + ("cursor",) * at_cursor
        plain, used = self._style("", over), GUTTER
        segments = [Segment(" >"[at_cursor] + " *"[marked], plain)]
        for at, (column, room) in enumerate(self._laid(width)):
            cell = (at, column.text(column.value(row)), column.tone(row) if column.tone else "", over)
            if cell not in cells:
                text = fitted(cell[1], room, right=column.right, cut=">" if self.ascii else "…")
                cells[cell] = Segment(" " * (at > 0) + text, self._style(cell[2], over))
            segments.append(cells[cell])
            used += room + (at > 0)
        end = Segment(" " * (width - TRAIL - used) + trail, plain)
        return exactly([*segments, end], used + len(end.text), width, plain)

    def _trail(self, key: str, row: T) -> str:
        if key in self._order.gone:
            return " x"
        return " ~" if self._stale is not None and self._stale(row) else "  "

    def _style(self, tone: str, over: tuple[str, ...] = ()) -> Style:
        """Of a tone or of the heading, with some of `OVERLAYS` on it."""
        if (tone, over) not in self._styles:
            style = self.get_component_rich_style(f"table--{tone}") if tone else self.rich_style
            for name in over:
                if (name, tone) != ("stale", "blind"):  # which is as loud as a fault
                    style += self.get_component_rich_style(f"table--{name}", partial=True)
            self._styles[tone, over] = self.final(style)
        return self._styles[tone, over]

    def segments(self, y: int) -> list[Segment]:
        """The heading, a row, or nothing."""
        if y == 0:
            return [Segment(self._heading(self.room)[: self.room], self._style("heading"))]
        if self.top + y > len(self._order.keys):
            return [Segment(" " * self.room, self._style(""))]
        return self._painted(self._order.keys[self.top + y - 1])

    def _painted(self, key: str) -> list[Segment]:
        if key not in self._rows_painted:
            if len(self._cells) > _CELLS_MAX:
                self._cells.clear()
                self._rows_painted.clear()
            self._rows_painted[key] = self._row(key, self.room)
        return self._rows_painted[key]

    def lines(self, width: int, height: int) -> list[str]:
        """The plain text of what is in sight, were the table of this size."""
        top = self.top
        rows = self._order.keys[top : top + max(0, height - 1)]
        texts = [self._heading(width), *("".join(it.text for it in self._row(key, width)) for key in rows)]
        return [fitted(text, width, cut="").rstrip() for text in texts[:height]]
