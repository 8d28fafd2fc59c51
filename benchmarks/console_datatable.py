"""Textual's DataTable with the rows of the console's nodes view, for `console_scale.py`.

Follows its manual: fixed widths, and only changed cells are updated. Keys: s sort, f filter, g top.
"""

import os
import threading

os.environ.setdefault("TEXTUAL_ANIMATIONS", "none")  # read when Textual is imported

from rich.text import Text
from textual.app import App, ComposeResult
from textual.binding import Binding
from textual.message import Message
from textual.widgets import DataTable, Static

from gridctl.control import connect
from gridctl.home import Home
from gridctl.model.display.live import FleetPicture, Live
from gridctl.tui.views.columns import NODES

FILTER = "r003"
COLUMNS = [column for column in NODES if not column.wide]


class Told(Message):
    def __init__(self, line: Live) -> None:
        super().__init__()
        self.line = line


class Plain(App[None]):
    ENABLE_COMMAND_PALETTE = False
    CSS = "DataTable { height: 1fr; } Static { height: 1; }"
    BINDINGS = [
        Binding("s", "sort", priority=True),
        Binding("f", "filter", priority=True),
        Binding("g", "first", priority=True),
    ]

    def __init__(self) -> None:
        super().__init__()
        self.picture = FleetPicture()
        self.cells: dict[str, list[str]] = {}
        self.only, self.down = "", False

    def compose(self) -> ComposeResult:
        yield DataTable(cursor_type="row")
        yield Static("", markup=False)

    def on_mount(self) -> None:
        self.table = self.query_one(DataTable)
        for column in COLUMNS:
            self.table.add_column(column.heading, key=column.key, width=column.column_width)
        threading.Thread(target=self.listen, daemon=True).start()

    def listen(self) -> None:
        with connect(Home.find()) as client:
            for line in client.live():
                self.post_message(Told(line))

    def on_told(self, message: Told) -> None:
        self.picture = self.picture.updated(message.line)
        for row in [self.picture.nodes[it.name] for it in (*message.line.nodes, *message.line.figures)]:
            texts = [column.text(column.value(row)) for column in COLUMNS]
            before, self.cells[row.name] = self.cells.get(row.name), texts
            if before is None:
                self.table.add_row(*map(Text, texts), key=row.name)
            elif self.only in row.name:
                for column, old, new in zip(COLUMNS, before, texts, strict=True):
                    if old != new:
                        self.table.update_cell(row.name, column.key, Text(new))

        if message.line.whole:
            self.foot(message.line.nodes[0].name)

    def on_data_table_row_highlighted(self, moved: DataTable.RowHighlighted) -> None:
        self.foot(str(moved.row_key.value))

    def foot(self, name: str) -> None:
        arrow = "▼" if self.down else "▲"
        shown = f"{self.table.row_count} of {len(self.cells)}  |  /{self.only}"
        self.query_one(Static).update(f"> {name}  {shown}  |  {arrow}")

    def action_first(self) -> None:
        self.table.move_cursor(row=0)

    def action_sort(self) -> None:
        self.down = not self.down
        self.table.sort("temp_c", key=lambda cell: str(cell).rjust(4), reverse=self.down)
        self.foot("")

    def action_filter(self) -> None:
        self.only = FILTER if not self.only else ""
        self.table.clear()
        for name, texts in self.cells.items():
            if self.only in name:
                self.table.add_row(*map(Text, texts), key=name)
        self.foot("")


if __name__ == "__main__":
    Plain().run(mouse=False)
