"""Rows and racks for the table and the heat map."""

from collections.abc import Sequence
from typing import NamedTuple

from gridctl.tui.widgets.heatmap import Cell, Group, Heat
from gridctl.tui.widgets.table import Column


class Rack(NamedTuple):
    title: str
    rows: Sequence[tuple[str, Sequence[Cell]]]


def show(heat: Heat, racks: Sequence[Rack]) -> None:
    """Show racks as the fleet view does: redo the layout only if the nodes changed."""
    cells = dict(row for rack in racks for row in rack.rows)
    groups = [Group(rack.title, [name for name, _ in rack.rows]) for rack in racks]
    if groups == heat._groups:
        heat.colour(cells.__getitem__)
    else:
        heat.place(groups, max(map(len, cells.values()), default=0), cells.__getitem__)


class Row(NamedTuple):
    name: str
    state: str = "ready"
    temp_c: int | None = 40
    why: str = ""
    stale: bool = False


TONES = {"faulty": "bad", "blind": "blind"}
COLUMNS = (
    Column[Row]("name", "node", lambda row: row.name, column_width=6, pinned=True),
    Column[Row](
        "state", "state", lambda row: row.state, column_width=7, tone=lambda row: TONES.get(row.state, "")
    ),
    Column[Row]("temp", "°C", lambda row: row.temp_c, column_width=4, right=True),
    Column[Row]("driver", "driver", lambda row: "550.54", column_width=7, wide=True),
    Column[Row]("why", "why", lambda row: row.why, column_width=8, share=1),
)
