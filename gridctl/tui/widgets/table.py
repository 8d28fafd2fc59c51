"""A table for ten thousand rows, of which only the visible ones that changed are repainted.

Needs these theme variables (colours), which the app provides in `get_theme_variable_defaults`: $good, $warn,
$bad, $blind, $dim. The others ($accent, $foreground, $background, $panel) are Textual's own.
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
_CELLS_MAX = 8192  #: size of the cache of painted cells


def shown_value(value: Any) -> str:
    """Format a value, as columns do by default; None is "-"."""
    return "-" if value is None else str(value)


@dataclass(frozen=True)
class Column(Generic[T]):
    """A table column. `value` extracts the value, which also sorts; `text` formats it."""

    key: str
    heading: str
    value: Callable[[T], Any]
    text: Callable[[Any], str] = shown_value
    column_width: int = 8  #: width in cells; the minimum if it has a `share`
    share: int = 0  #: its share of the leftover cells, relative to other columns
    right: bool = False  #: right-aligned, for numbers
    wide: bool = False  #: shown only in wide mode
    pinned: bool = False  #: stays when the columns scroll sideways
    figure: bool = False  #: shows one of the row's `Figures`, which change every second
    tone: Callable[[T], str] | None = None  #: one of `TONES`
    #: (value, its former spelling): a filter matches either, because people keep their filters
    renamed: tuple[tuple[str, str], ...] = ()


class Table(Sheet, Generic[T], inherit_bindings=False):
    """Rows under a heading, with a cursor, marks, a sort order and a filter.

    While rows are marked or `frozen` is set, no row moves: new ones are appended, and removed ones stay with
    an "x" until the marks are cleared. Rows are identified by `key`; the cursor and marks follow them.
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

    @dataclass
    class RowMessage(Message):
        """The base class of messages about the row `key`."""

        table: "Table[Any]"
        key: str

    class Moved(RowMessage):
        """The cursor moved to another row; key "" means none."""

    class Opened(RowMessage):
        """Enter was pressed on the row, which may be one that is gone."""

    class Marked(RowMessage):
        """`marked` changed."""

    frozen: var[bool] = var(False)  #: no row moves
    wide: var[bool] = var(False)
    ascii: var[bool] = var(False)  #: the table's own glyphs are ASCII only
    counts: var[tuple[int, int]] = var((0, 0))  #: shown rows, all rows

    def __init__(
        self,
        columns: Sequence[Column[T]],
        key: Callable[[T], str],
        *,
        stale: Callable[[T], bool] | None = None,
    ) -> None:
        super().__init__()
        self.columns = tuple(columns)
        self.marked: set[str] = set()
        self.cursor = ""  #: the key of its row
        self.sort_key = ""  #: a column's key; "": arrival order
        self._by_key = {column.key: column for column in self.columns}
        self._order = Order(key)
        self._stale = stale
        self._columns_shown: tuple[str, ...] | None = None
        self._left = 0  # number of columns scrolled out at the left
        self._anchor = ""
        self._layout: tuple[int, list[tuple[Column[T], int]]] = (-1, [])
        self._rows_painted: dict[str, list[Segment]] = {}  # recently visible rows
        self._cells: dict[tuple[int, str, str, tuple[str, ...]], Segment] = {}  # shared by most rows

    # Contents

    def show(self, rows: Sequence[T], changed: Iterable[str] | None = None) -> None:
        """Replace the rows. `changed` has the keys of new or changed rows; None: any may have changed."""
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
        """Return the row filter; None shows all. Setting it moves even held rows, as the user asked."""
        return self._order.keep

    @keep.setter
    def keep(self, keep: Callable[[T], bool] | None) -> None:
        self._order.keep = keep
        self._rearrange(self._order.refilter)

    def sort_by(self, key: str, descending: bool = False) -> None:
        """Sort by the column `key` ("": arrival order), None last. Raises `KeyError` for an unknown one."""
        self._order.value = self._by_key[key].value if key else None
        self._order.descending, self.sort_key = descending, key
        self._rearrange(self._order.sort)

    @property
    def descending(self) -> bool:
        """Return whether the sort order is descending."""
        return self._order.descending

    @property
    def columns_shown(self) -> tuple[str, ...] | None:
        """Return the keys of the chosen columns, in order; None means all, subject to `wide`."""
        return self._columns_shown

    @columns_shown.setter
    def columns_shown(self, keys: Iterable[str] | None) -> None:
        self._columns_shown = None if keys is None else tuple(keys)
        self._left = 0
        self._restyle()

    def row(self, key: str) -> T | None:
        """Return the row `key`, or None if it is gone."""
        return self._order.rows.get(key)

    @property
    def order(self) -> list[str]:
        """Return the keys of the shown rows, in order."""
        return list(self._order.keys)

    @property
    def rows(self) -> Collection[T]:
        """Return all rows, shown or not."""
        return self._order.rows.values()

    def unmark(self) -> None:
        """Clear all marks."""
        if self.marked:
            self.marked.clear()
            self._marks_changed()

    # Order

    @property
    def _held(self) -> bool:
        return self.frozen or bool(self.marked)

    def _rearrange(self, arrange: Callable[[], None]) -> None:
        before, was_at = self._window(), self._order.at.get(self.cursor, 0)
        arrange()
        self._arranged(before, was_at, set())
        if hidden := self.marked.difference(self._order.keys):  # never act on rows that are hidden
            self.marked -= hidden
            self._marks_changed(hidden)
        self.refresh()

    def _settle(self, touched: set[str]) -> None:
        before, was_at = self._window(), self._order.at.get(self.cursor, 0)
        self._arranged(before, was_at, touched | self._order.settle(self._held))

    def _arranged(self, before: list[str], was_at: int, touched: set[str]) -> None:
        """After a possible reordering, update the counts, keep the cursor on its row and repaint changes."""
        keys = self._order.keys
        self.counts = (len(keys) - len(self._order.gone), len(self._order.rows))
        self.slide(self.top, len(keys) + 1)
        if self.cursor not in self._order.at and (keys or self.cursor):
            left, self.cursor = self.cursor, keys[min(was_at, len(keys) - 1)] if keys else ""
            touched = touched | {left, self.cursor}
            self.post_message(self.Moved(self, self.cursor))
        self._repaint(before, touched)
        if was_at != self._order.at.get(self.cursor):
            self._scroll_to_cursor()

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
        """Move the cursor to the row `key`. Raises `KeyError` if it is not shown."""
        at = self._order.at[key]
        if key == self.cursor:
            return
        self._rows_painted.pop(self.cursor, None)
        self._rows_painted.pop(key, None)
        before, self.cursor = self._order.at.get(self.cursor, at), key
        self._refresh_rows({before, at})
        self._scroll_to_cursor()
        self.post_message(self.Moved(self, key))

    def _scroll_to_cursor(self) -> None:
        if self.cursor not in self._order.at or not self.height:
            return
        at, top, body = self._order.at[self.cursor], self.top, max(1, self.height - 1)
        if not top <= at < top + body:
            self.slide(at if at < top else at - body + 1)

    def action_by(self, rows: int) -> None:
        """Move the cursor by `rows`."""
        if self._order.keys:
            at = self._order.at.get(self.cursor, 0) + rows
            self.move_to(self._order.keys[max(0, min(at, len(self._order.keys) - 1))])

    def action_to(self, at: int) -> None:
        """Move the cursor to the first or (-1) last row."""
        if self._order.keys:
            self.move_to(self._order.keys[at])

    def action_page(self, pages: int) -> None:
        """Move the cursor by whole screens."""
        self.action_by(pages * max(1, self.height - 2))

    def action_columns(self, by: int) -> None:
        """Scroll the unpinned columns sideways."""
        loose = sum(not column.pinned for column in self._chosen())
        hidden = self._hidden_right(self.line_width)
        if by < 0 or hidden:
            self._left = max(0, min(self._left + by, loose - 1))
            self._restyle()

    def action_open(self) -> None:
        """Post `Opened` for the row under the cursor."""
        if self.cursor:
            self.post_message(self.Opened(self, self.cursor))

    def action_mark(self) -> None:
        """Toggle the mark of the row under the cursor."""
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
        """Move the cursor to the clicked row."""
        at = self.top + event.y - 1
        if not self.slide_by_bar(event) and event.y > 0 and at < len(self._order.keys):
            self.move_to(self._order.keys[at])

    # Painting

    def notify_style_update(self) -> None:
        """Discard everything painted, after a change of theme or style."""
        super().notify_style_update()
        self._restyle()

    def resized(self) -> None:
        """Keep the cursor visible."""
        self._restyle()
        self._scroll_to_cursor()

    def _restyle(self) -> None:
        self._layout = (-1, [])
        self._rows_painted.clear()
        self.refresh()

    def _window(self) -> list[str]:
        top = self.top
        return self._order.keys[top : top + max(0, self.height - 1)]

    def _repaint(self, before: list[str], touched: set[str]) -> None:
        """Repaint the visible rows that moved since `before`, and those of `touched` that changed."""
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
        return bool(chosen) and len(self._column_layout(width)) + self._left < len(chosen)

    def _column_layout(self, width: int) -> list[tuple[Column[T], int]]:
        """Return the visible columns and widths, pinned ones first. The first is cropped if too wide."""
        if self._layout[0] == width:
            return self._layout[1]
        chosen = self._chosen()
        loose = [column for column in chosen if not column.pinned]
        left = width - GUTTER - TRAIL
        laid: list[tuple[Column[T], int]] = []
        for column in [column for column in chosen if column.pinned] + loose[self._left :]:
            column_width = max(column.column_width, len(column.heading) if not column.share else 0)
            if column_width > left and laid:
                break
            laid.append((column, max(0, min(column_width, left))))
            left -= column_width + 1
        left, shares = max(0, left + 1), sum(column.share for column, _ in laid)
        for at, (column, column_width) in enumerate(laid):
            if column.share:
                more = left * column.share // shares
                laid[at], left, shares = (column, column_width + more), left - more, shares - column.share
        self._layout = (width, laid)
        self._cells.clear()
        return laid

    def _heading(self, width: int) -> str:
        arrow = ("v" if self.descending else "^") if self.ascii else ("▼" if self.descending else "▲")
        cells = []
        for column, column_width in self._column_layout(width):
            if column.key == self.sort_key and column_width > 1:
                word = fitted(column.heading, min(column_width - 1, len(column.heading)), ellipsis="") + arrow
            else:
                word = column.heading
            cells.append(fitted(word, column_width, right=column.right, ellipsis=""))
        line = ("< " if self._left else "  ") + " ".join(cells)
        return fitted(line, width - 1, ellipsis="") + (">" if self._hidden_right(width) else " ")

    def _row(self, key: str, width: int) -> list[Segment]:
        """Return a segment for each cell. They are not merged, so that unchanged cells are not resent."""
        row, cells = self._order.row(key), self._cells
        at_cursor, marked, trail = key == self.cursor, key in self.marked, self._trail(key, row)
        over = (
            (("stale",) if trail != "  " else ())
            + (("marked",) if marked else ())
            + (("cursor",) if at_cursor else ())
        )
        plain, used = self._style("", over), GUTTER
        segments = [Segment(" >"[at_cursor] + " *"[marked], plain)]
        for at, (column, column_width) in enumerate(self._column_layout(width)):
            cell = (at, column.text(column.value(row)), column.tone(row) if column.tone else "", over)
            if cell not in cells:
                text = fitted(cell[1], column_width, right=column.right, ellipsis=">" if self.ascii else "…")
                cells[cell] = Segment((" " if at > 0 else "") + text, self._style(cell[2], over))
            segments.append(cells[cell])
            used += column_width + (at > 0)
        end = Segment(" " * (width - TRAIL - used) + trail, plain)
        return exactly([*segments, end], used + len(end.text), width, plain)

    def _trail(self, key: str, row: T) -> str:
        if key in self._order.gone:
            return " x"
        return " ?" if self._stale is not None and self._stale(row) else "  "

    def _style(self, tone: str, over: tuple[str, ...] = ()) -> Style:
        """Return the style of a tone or of the heading, with some of `OVERLAYS` applied."""
        if (tone, over) not in self._styles:
            style = self.get_component_rich_style(f"table--{tone}") if tone else self.rich_style
            for name in over:
                if (name, tone) != ("stale", "blind"):  # unmonitored stays as prominent as a fault
                    style += self.get_component_rich_style(f"table--{name}", partial=True)
            self._styles[tone, over] = self.final(style)
        return self._styles[tone, over]

    def segments(self, y: int) -> list[Segment]:
        """Return the heading, a row, or a blank line."""
        if y == 0:
            return [Segment(self._heading(self.line_width)[: self.line_width], self._style("heading"))]
        if self.top + y > len(self._order.keys):
            return [Segment(" " * self.line_width, self._style(""))]
        return self._painted(self._order.keys[self.top + y - 1])

    def _painted(self, key: str) -> list[Segment]:
        if key not in self._rows_painted:
            if len(self._cells) > _CELLS_MAX:
                self._cells.clear()
                self._rows_painted.clear()
            self._rows_painted[key] = self._row(key, self.line_width)
        return self._rows_painted[key]

    def lines(self, width: int, height: int) -> list[str]:
        """Return the plain text that would be visible at this size."""
        top = self.top
        rows = self._order.keys[top : top + max(0, height - 1)]
        texts = [
            self._heading(width),
            *("".join(segment.text for segment in self._row(key, width)) for key in rows),
        ]
        return [fitted(text, width, ellipsis="").rstrip() for text in texts[:height]]
