"""The timeline: a table of a maintenance's nodes, with each node's bars beside its row."""

from collections.abc import Iterator
from operator import attrgetter

from rich.segment import Segment

from gridctl.model.maintenance import MaintenanceEntry
from gridctl.tui.views.maintenance.schedule import Axis, Lane
from gridctl.tui.widgets.table import Column, Table
from gridctl.tui.widgets.text import fitted

_TONES = {"swap": "accent", "drain": "dim", "work": "warn", "test": "good", "return": "accent"}
#: What is drawn -> its symbol, and its symbol in ASCII.
_SYMBOLS = {"work": "░-", "test": "▒=", "now": "│|", "end": "┃#"}
#: From this width on there is room for all columns.
WIDE_CELLS = 140
_COLUMNS_CELLS_MIN = 44


def _spares(entry: MaintenanceEntry) -> str:
    """Return the spares that the node's ranks went to or are going to, or else how many they need."""
    if targets := {
        node for swap in entry.swaps if swap.state in ("running", "done") for node in swap.targets
    }:
        return ",".join(sorted(targets))
    return f"needs {entry.ranks}" if entry.ranks else "-"


COLUMNS: tuple[Column[Lane], ...] = (
    Column("node", "NODE", attrgetter("entry.node"), column_width=10, share=1, pinned=True),
    Column("rack", "RACK", lambda lane: lane.entry.rack or None, column_width=6, wide=True),
    Column("jobs", "JOBS", lambda lane: ",".join(lane.entry.jobs) or None, column_width=8, share=1),
    Column("spares", "SPARES", lambda lane: _spares(lane.entry), column_width=8),
    Column("work", "WORK", attrgetter("entry.work"), column_width=7, wide=True),
    Column("step", "STEP", attrgetter("status"), column_width=11, tone=attrgetter("tone")),
)


class Timeline(Table[Lane]):
    """What has happened is a solid bar with the step's name; what is forecast is shaded."""

    _axis = Axis()
    _moments: tuple[tuple[str, float], ...] = ()

    def scale(self, axis: Axis, **moments_unix_s: float) -> None:
        """Set the time that is drawn, and the moments (`now`, `end`) that get a vertical line."""
        if (wanted := (axis, tuple(moments_unix_s.items()))) != (self._axis, self._moments):
            self._axis, self._moments = wanted
            self._restyle()

    def legend(self) -> str:
        """Return what the symbols mean."""
        symbols = {name: both[self.ascii] for name, both in _SYMBOLS.items()}
        return "solid: steps so far  {work} work, {test} test to come  {now} now  {end} window ends".format(
            **symbols
        )

    def _columns_cells(self, width: int) -> int:
        return min(width, max(_COLUMNS_CELLS_MIN + 16 * self.wide, width * 2 // 5))

    def _heading(self, width: int) -> str:
        left = self._columns_cells(width)
        return super()._heading(left) + self._axis.ruler(width - left, _SYMBOLS["now"][self.ascii])

    def _row(self, key: str, width: int) -> list[Segment]:
        left = self._columns_cells(width)
        return [*super()._row(key, left), *self._bars(self._order.row(key), width - left)]

    def _bars(self, lane: Lane, width: int) -> Iterator[Segment]:
        if not lane.spans:
            yield Segment(fitted(lane.entry.why, width), self._style(lane.tone))
            return
        lines = {self._axis.cell(t, width): _SYMBOLS[name][self.ascii] for name, t in self._moments}
        at = 0
        for span, cells in self._axis.runs(lane.spans, width):
            if span is None:
                yield Segment("".join(lines.get(x, " ") for x in range(at, at + cells)), self._style("dim"))
            elif span.forecast:
                yield Segment(_SYMBOLS[span.step][self.ascii] * cells, self._style(_TONES[span.step]))
            else:
                label = span.step if cells >= len(span.step) else span.step[0]
                yield Segment(label.center(cells), self._style(_TONES[span.step], ("cursor",)))
            at += cells
