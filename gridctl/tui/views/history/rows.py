"""The base class of the history's views whose answer is rows: a table, a chart, and one row in full."""

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, ClassVar

from rich.cells import cell_len
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.widget import Widget

from gridagent.common.plural import plural
from gridctl.common.cells import csv_cell, flatten
from gridctl.control.hosted.caller import Caller
from gridctl.history.query.row_file import write_rows
from gridctl.model.filter import parser
from gridctl.tui.data.times import clock
from gridctl.tui.views.base import Subject
from gridctl.tui.views.history import chart
from gridctl.tui.views.history.base import HistoryView
from gridctl.tui.views.history.controls import Picker
from gridctl.tui.views.history.export import Writer
from gridctl.tui.views.history.lines import Line, TextPane, paragraph
from gridctl.tui.views.history.result import ROWS_MAX, Result, is_number, shown, sort_key
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table
from gridctl.tui.widgets.text import fitted

_COLUMN_CELLS_MAX = 40
_BARS_MAX = 200
#: About this many rows decide the widths of the columns.
_SAMPLE_ROWS = 100
#: An older answer is asked for again when its view is opened.
_FRESH_S = 60.0


def select(call: Caller, sql: str) -> Result:
    """Return the first rows of a SELECT."""
    names, rows = call("queries.select", sql=sql, rows_max=ROWS_MAX + 1)
    return Result(names, rows, sql)


class RowsView(HistoryView):
    """The table's rows are positions in `result`. A narrow screen has either the chart or the row."""

    DEFAULT_CSS = """
    RowsView .answer { height: 3fr; }
    RowsView .below { height: 2fr; }
    RowsView .row, RowsView.inspecting .chart { display: none; }
    RowsView.inspecting .row, RowsView.wide .row, RowsView.wide.inspecting .chart { display: block; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("c", "chart", "Chart the next column", id="history.chart"),
        Binding("i", "inspect", "Show the row in full", id="history.inspect"),
    ]
    suffixes = (".csv", ".json")
    none = "No rows. Press f to widen the filters."

    def __init__(self) -> None:
        self.table: Picker[int] = Picker([], str, self._picked)
        super().__init__(self.table)
        self.result, self.chart, self.details = Result(), TextPane(), TextPane()
        self.chart_panel = Panel("Chart", self.chart, classes="chart")
        self.stops = [self.table, self.chart]
        self._measure, self._answered_unix_s, self._note = 0, 0.0, ""

    def answer_panels(self) -> ComposeResult:
        """Yield the table, and the chart and the row below it."""
        yield self.panel
        yield Horizontal(self.chart_panel, Panel("Row", self.details, classes="row"), classes="below aside")

    def open(self, about: str) -> None:
        if not self.asking.running and time.time() - self._answered_unix_s > _FRESH_S:
            self.reload()

    def clear(self) -> None:
        self._answered_unix_s = 0.0
        self._replace(Result())

    def show(self, result: Result) -> None:
        """Show an answer."""
        self._replace(result)
        self._answered_unix_s = time.time()
        self._note = f"{result.count_text}, {self.asking.elapsed_s:.1f} s, at {clock(self._answered_unix_s)}"
        self.panel.label(self.heading, self._note)
        if not result.rows and not self.asking.warnings:
            self.announce(self.none)

    def _replace(self, result: Result) -> None:
        self.result, self._measure = result, 0
        columns = [_column(result, at) for at in range(len(result.names))]
        self.table.replace(columns, range(min(ROWS_MAX, len(result.rows))))
        self.details.draw(self._row_lines)
        self._draw_chart()

    def exported(self) -> tuple[str, Writer] | None:
        return (self.file_stem(), partial(_write, self.result)) if self.result.names else None

    def file_stem(self) -> str:
        """Return the suggested name of an export."""
        return self.name

    # The table

    def values(self, at: int | None) -> dict[str, Any]:
        """Return a row by its columns' names."""
        return {} if at is None else dict(zip(self.result.names, self.result.rows[at], strict=True))

    def incident(self) -> str:
        return str(self.values(self.table.current).get("incident") or "")

    def subjects(self) -> list[Subject]:
        marked = (self.values(at).get("incident") for at in sorted(map(int, self.table.marked)))
        names = dict.fromkeys(str(name) for name in marked if name)
        return [Subject("incident", name) for name in names] or super().subjects()

    def copied(self) -> str:
        return "\t".join(map(csv_cell, self.values(self.table.current).values()))

    def filter(self, text: str) -> None:
        """Show only the matching rows. Raises `UsageError`."""
        where, now_unix_s = parser.parse(text, self.result.names), time.time()

        def keep(at: int) -> bool:
            return where.matches(
                self.values(at), " ".join(str(flatten(v)) for v in self.result.rows[at]), now_unix_s
            )

        self.table.keep = keep if where.tree else None
        if self.result.names:
            self.panel.label(
                self.heading, f"/{text}: {self.table.counts[0]} of {self._note}" if where.tree else self._note
            )
        self._draw_chart()

    def sort_on(self, by: int) -> None:
        """Sort by the next or previous column; numbers descend."""
        descending = {"": False} | {column.key: column.right for column in self.table.columns}
        keys = list(descending)
        key = keys[(keys.index(self.table.sort_key) + by) % len(keys)]
        self.table.sort_by(key, descending[key])
        self._draw_chart()

    def _picked(self, _: int) -> None:
        if name := self.incident():
            self.console.go("report", name)
        else:
            self.action_inspect()

    def on_table_moved(self, moved: Table.Moved) -> None:
        if moved.table is self.table:
            self.details.draw(self._row_lines)

    def _row_lines(self, width: int, _: int) -> Iterator[Line]:
        row = self.values(self.table.current)
        left = min(width // 3, max(map(len, row), default=0))
        for name, value in row.items():
            text = "null" if value is None else str(flatten(value))
            if is_number(value) and name.endswith("_unix_s"):
                text += f" ({shown(name, value)})"
            yield from paragraph(text, width, "bold", fitted(name, left) + "  ")
            if meaning := self.result.meanings.get(name):
                yield from paragraph(meaning, width, "dim", " " * (left + 2))

    def enter(self, widget: Widget) -> None:
        self.set_class(widget is self.details, "inspecting")
        super().enter(widget)

    def action_inspect(self) -> None:
        """Move between the table and its row's exact values."""
        self.enter(self.table if self.has_class("inspecting") else self.details)

    def back(self) -> bool:
        if self.has_class("inspecting"):
            self.action_inspect()
            return True
        return super().back()

    # The chart

    def charted(self, visible_rows: Result) -> Result:
        """Return what the chart shows of the table's rows."""
        return visible_rows

    def action_chart(self) -> None:
        """Chart the next column."""
        self._measure += 1
        self._draw_chart()

    def draw_ascii(self, only: bool) -> None:
        super().draw_ascii(only)
        self._draw_chart()

    def _draw_chart(self) -> None:
        rows = [self.result.rows[int(key)] for key in self.table.order]
        data = self.charted(Result(self.result.names, rows)) if rows else Result()
        if not (measures := chart.measures(data)):
            self.chart_panel.label("Chart")
            self.chart.say("No column holds numbers." if rows else "")
            return
        at = measures[self._measure % len(measures)]
        notes = (["of the rows shown"] if self.result.capped else []) + (
            ["c: next column"] if len(measures) > 1 else []
        )
        if chart.is_series(data):
            points = [(row[0], row[at] if is_number(row[at]) else None) for row in data.rows]
            self.chart.draw(partial(chart.time_plot, points, ascii=self.ascii))
        else:
            if len(data.rows) > _BARS_MAX:
                notes.append(f"first {_BARS_MAX}")
            self.chart.draw(
                lambda width, _: chart.bars(data.names, data.rows[:_BARS_MAX], at, width, ascii=self.ascii)
            )
        self.chart_panel.label(f"Chart: {data.names[at]}", "; ".join(notes))


def _column(result: Result, at: int) -> Column[int]:
    name, rows, numeric = result.names[at], result.rows, result.is_numeric(at)
    heading = "time" if name == "t_unix_s" else name.removesuffix("_unix_s")[:_COLUMN_CELLS_MAX]
    sample = [row[at] for row in (*rows[:: len(rows) // _SAMPLE_ROWS + 1], *rows[-1:])]
    cells = max([len(heading), *(cell_len(shown(name, value)[:100]) for value in sample)])
    return Column(
        str(at),
        heading,
        lambda row: sort_key(rows[row][at]),
        lambda key: shown(name, key and key[1]),
        column_width=min(cells + 1, _COLUMN_CELLS_MAX),
        share=int(cells > _COLUMN_CELLS_MAX),
        right=numeric,
        wide=name == "scope" and len(result.names) > 1 and all(row[at] == "fleet" for row in rows),
        tone=lambda row: "dim" if rows[row][at] is None else "accent" if name == "incident" else "",
    )


def _write(result: Result, call: Caller, out: Path) -> str:
    if result.capped and result.sql:
        return plural(call("queries.export", sql=result.sql, out=out), "row")
    return plural(write_rows(out, result.names, result.rows), "row")
